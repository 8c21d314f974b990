import tracemalloc
from itertools import combinations

import pytest
from support.expected_errors import raises

from comlad.config.arguments import check_address, format_ids, is_loopback, parse_ids
from comlad.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "ids"),
    [
        ("3", (3,)),
        ("0,4-6", (0, 4, 5, 6)),
        ("4-6,0", (4, 5, 6, 0)),
        ("2, 1", (2, 1)),
        ("7-7", (7,)),
        ("2147483647", (2**31 - 1,)),
    ],
)
def test_reads_ids_in_their_order(text: str, ids: tuple[int, ...]) -> None:
    assert parse_ids("--device", text) == ids


@pytest.mark.parametrize(
    "text",
    [
        *("", "x", "1-", "-1", "1-2-3", "²", "2147483648", "9" * 5000),
        *("5-3", "3,3", "0-4,2", "0-1000000", "0-999999,1000000"),
    ],
)
def test_refuses_other_text_as_ids(text: str) -> None:
    with raises("invalid-value", "--group"):
        parse_ids("--group", text)


def test_takes_no_memory_for_too_many_ids() -> None:
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError):
            parse_ids("--device", "0-2147483647")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 100_000


@pytest.mark.parametrize(
    ("ids", "text"), [([3], "3"), ([6, 4, 5, 0], "0,4-6"), ([1, 2], "1-2"), ([], "")]
)
def test_writes_ids_as_ranges(ids: list[int], text: str) -> None:
    assert format_ids(ids) == text


def test_reads_back_the_ids_that_were_written() -> None:
    for count in range(1, 7):
        for ids in combinations(range(7, 13), count):
            assert parse_ids("--device", format_ids(set(ids))) == ids


@pytest.mark.parametrize(
    "address", ["127.0.0.1:0", "127.8.9.10:5757", "[::1]:5757", "localhost:5757"]
)
def test_recognises_loopback_addresses(address: str) -> None:
    assert is_loopback(address)


@pytest.mark.parametrize(
    "address",
    [
        "0.0.0.0:5757",
        "[::]:5757",
        "10.0.0.1:5757",
        "128.0.0.1:5757",
        "[2001:db8::1]:5757",
        "::1:5757",  # which may mean host ::1 or the address ::1:5757
        "localhost.example.org:5757",
        "example.org:5757",
        "127.0.0.1.example.org:5757",
        "dns:///localhost:5757",
        "ipv4:127.0.0.1:5757",
        "2130706433:5757",
        "*:5757",
    ],
)
def test_takes_no_other_address_for_loopback(address: str) -> None:
    assert not is_loopback(address)


@pytest.mark.parametrize(
    "address", ["0.0.0.0:0", "[::]:5757", "[fe80::1%eth0]:5757", "example.org:65535"]
)
def test_accepts_host_and_port(address: str) -> None:
    check_address("--server", address)


@pytest.mark.parametrize(
    "address",
    [
        *("example.org", "example.org:", ":5757", "example.org:65536", "example.org:-1"),
        *("::1:5757", "2001:db8::1:5757", "[::1:5757", "http://example.org:5757"),
    ],
)
def test_refuses_other_text_as_an_address(address: str) -> None:
    with raises("invalid-value", "--server"):
        check_address("--server", address)
