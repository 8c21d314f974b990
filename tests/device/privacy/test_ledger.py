import errno
import json
import os
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from support.expected_errors import raises
from support.notices import codes
from support.refusals import refusing

from comlad.errors import ErrorCode
from comlad.rounds.privacy import Privacy
from comlad_device.cli import main
from comlad_device.privacy.ledger import Entry, Ledger

RUN = Entry("a" * 16, "2030-01-01T00:00:00Z", Privacy(8).sigma(3), 1.0, 91)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "privacy.jsonl"


def spend(
    file: Path, rounds: int, run: Entry = RUN, *, budget: float = 8, ends: bool = False
) -> float:
    with closing(Ledger(file, budget, 1e-5)) as ledger:
        ledger.join(run, 3)
        for _ in range(rounds):
            ledger.spend()
        if ends:
            ledger.finish()
        return ledger.epsilon


def test_a_restarted_device_spends_exactly_the_rest(file: Path) -> None:
    spend(file, 1)

    with raises("invalid-value", "--max-epsilon"):
        spend(file, 3)

    # The whole budget of ε = 8 at δ = 1e-5 corresponds to μ = 1.66603.
    assert json.loads(file.read_text())["mu_squared"] == pytest.approx(1.66603**2, rel=1e-5)


def test_the_same_experiment_is_a_new_run_after_its_end(file: Path) -> None:
    spend(file, 3, ends=True)

    with raises("invalid-value", "--max-epsilon") as caught:
        spend(file, 0, budget=10)
    assert "12.2" in str(caught.value)
    assert spend(file, 3, budget=13) == pytest.approx(12.25, abs=0.05)
    assert len(file.read_text().splitlines()) == 2


@pytest.mark.parametrize(("budget", "step"), [(8, 1), (8.2, 2), (10, 3)])
def test_books_in_advance_only_what_the_budget_can_lose(
    file: Path, budget: float, step: int
) -> None:
    with closing(Ledger(file, budget, 1e-5)) as ledger:
        ledger.join(replace(RUN, noise=Privacy(8).sigma(40)), 40)

        booked = {ledger.spend(): json.loads(file.read_text())["rounds"] for _ in range(40)}

    assert booked == {sent: min(sent + -sent % step, 40) for sent in range(1, 41)}


def test_a_booking_does_not_pay_for_another_run(file: Path) -> None:
    with closing(Ledger(file, 8, 1e-5)) as ledger:
        ledger.join(replace(RUN, noise=1e6), 1000)
        ledger.spend()
        ledger.join(RUN, 2)
        ledger.spend()

    assert [json.loads(line)["rounds"] for line in file.read_text().splitlines()] == [1, 1]


def test_warns_of_a_new_file(file: Path, caplog: pytest.LogCaptureFixture) -> None:
    spend(file, 1)
    spend(file, 1)

    assert codes(caplog).count("new-ledger") == 1


def test_runs_without_rounds_share_a_line(file: Path) -> None:
    for name in "abc":
        spend(file, 0, replace(RUN, run=name))

    assert json.loads(file.read_text())["run"] == "c"


def test_is_locked_under_any_name(file: Path) -> None:
    (link := file.with_name("link")).symlink_to(file)

    with closing(Ledger(file, 8, 1e-5)), raises("unavailable", "--ledger"):
        spend(link, 1)


def test_refuses_a_file_system_without_locks(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fcntl.flock", refusing(errno.ENOLCK))
    monkeypatch.setattr("fcntl.fcntl", refusing(errno.ENOLCK))

    with raises("unavailable", "--ledger") as caught:
        spend(file, 1)

    assert "local disk" in str(caught.value)


@pytest.mark.parametrize(
    ("old", "new"),
    [(b'"rounds": 2', b'"rounds": 1'), (b" \n", b""), (b"{", b"\xff"), (b"{", b"[]\n{")],
)
def test_refuses_a_damaged_file(file: Path, old: bytes, new: bytes) -> None:
    spend(file, 2)
    file.write_bytes(file.read_bytes().replace(old, new))

    with raises("unreadable", "--ledger"):
        spend(file, 1)


@pytest.mark.parametrize("name", ["/dev/null", "/dev/full", "missing/file", "."])
def test_refuses_what_keeps_nothing(tmp_path: Path, name: str) -> None:
    with raises("unwritable", "--ledger"):
        spend(tmp_path / name, 1)


def test_refuses_a_round_after_the_file_was_deleted(file: Path) -> None:
    with closing(Ledger(file, 8, 1e-5)) as ledger:
        ledger.join(RUN, 3)
        file.unlink()

        with raises("unwritable", "--ledger"):
            ledger.spend()


def test_remembers_the_spending_after_the_file_was_deleted(file: Path) -> None:
    with closing(Ledger(file, 8, 1e-5)) as ledger:
        ledger.join(RUN, 3)
        ledger.spend()
        spent = ledger.epsilon
        file.unlink()
        with raises("unwritable", "--ledger"):
            ledger.spend()

    with closing(Ledger(file, 8, 1e-5)) as restarted:
        assert restarted.epsilon == spent > 0
        restarted.join(RUN, 3)
        assert restarted.spend() == 2


def test_survives_half_a_line(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    spend(file, 1, ends=True)
    before = file.read_bytes()
    write = os.write
    monkeypatch.setattr(os, "write", lambda handle, data: write(handle, data[:100]))

    with raises("unwritable", "--ledger"):
        spend(file, 1, budget=20)

    assert file.read_bytes() == before


@pytest.mark.parametrize(
    ("options", "code", "key"),
    [
        ("--max-epsilon 1", "missing", ""),
        ("--ledger {}", "missing", ""),
        ("--ledger {} --max-epsilon nan", "invalid-value", "--max-epsilon"),
        ("--ledger {} --max-epsilon 1 --delta 1", "invalid-value", "--delta"),
        ("--ledger {} --max-epsilon 1 --report", "conflict", "--report"),
        ("--ledger {} --max-epsilon 1 --simulate-privacy", "conflict", "--simulate-privacy"),
    ],
)
def test_refuses_options(
    file: Path, options: str, code: ErrorCode, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad_device.cli.run_program", lambda _, parsed, make: make(parsed))

    with raises(code, key):
        main(f"--server 127.0.0.1:1 --device 0 --data x.csv {options.format(file)}".split())


def test_the_server_does_not_choose_the_files(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad_device.cli.run_program", lambda _, parsed, make: make(parsed))
    for name in ("ca.pem", "cert.pem", "key.pem"):
        file.with_name(name).write_text("-----BEGIN ")
    options = f"--keys {file.parent} --data {{device}}.csv --ledger {file} --max-epsilon 1"

    with raises("missing", "--device"):
        main(["--server", "127.0.0.1:1", *options.split()])
