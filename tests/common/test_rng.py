import itertools

import numpy as np
import pytest

from comlad.rng import (
    DeviceRandomStream,
    RandomStream,
    device_generator,
    device_key,
    keyed_numbers,
    reset_generator,
    server_generator,
)

KEY = bytes(range(16))


def test_server_draws_repeat() -> None:
    first = server_generator(7, RandomStream.PLAN, 3).random(5)
    second = server_generator(7, RandomStream.PLAN, 3).random(5)

    assert first.tobytes() == second.tobytes()


def test_device_draws_repeat() -> None:
    first = device_generator(KEY, DeviceRandomStream.COMPRESSION, 3).random(5)
    second = device_generator(KEY, DeviceRandomStream.COMPRESSION, 3).random(5)

    assert first.tobytes() == second.tobytes()


@pytest.mark.parametrize("drawn", [0, 1, 3])
def test_a_restarted_generator_draws_as_a_new_one(drawn: int) -> None:
    used = device_generator(bytes(16), DeviceRandomStream.ATTACK, 9)
    used.integers(2**32, size=drawn, dtype=np.uint32)  # leaves half a number after odd ones

    again = reset_generator(used, KEY, DeviceRandomStream.COMPRESSION, 2**32 - 1)

    new = device_generator(KEY, DeviceRandomStream.COMPRESSION, 2**32 - 1)
    assert again is used
    for generator in (again, new):
        generator.integers(2**32, dtype=np.uint32)
    assert again.random(9).tobytes() == new.random(9).tobytes()


def test_server_draws_differ_between_seeds_streams_and_rounds() -> None:
    places = list(itertools.product((0, 1), RandomStream, (0, 1, 2)))

    draws = {server_generator(*place).integers(2**63) for place in places}

    assert len(draws) == len(places)


def test_device_keys_differ_between_seeds_and_devices() -> None:
    keys = {device_key(seed, device) for seed in range(3) for device in range(100)}

    assert len(keys) == 300


def test_device_keys_have_16_bytes() -> None:
    assert len(device_key(2**63 - 1, 10**6)) == 16


def test_device_draws_of_purposes_and_rounds_never_overlap() -> None:
    streams = [
        device_generator(KEY, purpose, round).bit_generator.random_raw(4000)
        for purpose in DeviceRandomStream
        for round in (0, 1, 2**32 - 1)
    ]

    assert len(np.unique(np.concatenate(streams))) == 4000 * len(streams)


@pytest.mark.parametrize(("seed", "device"), [(0, 1), (1, 0)])
def test_device_draws_differ_between_keys(seed: int, device: int) -> None:
    draws = [
        device_generator(key, DeviceRandomStream.SAMPLING, 0).random()
        for key in (device_key(0, 0), device_key(seed, device))
    ]

    assert draws[0] != draws[1]


# The same seed gives the same run in every version: these numbers must never change.
class TestDrawsOfEarlierVersions:
    def test_of_the_server_stay(self) -> None:
        drawn = [int(server_generator(0, stream, 1).integers(2**32)) for stream in RandomStream]

        assert drawn == [
            *(438744794, 1930064927, 3182082491, 81811750),
            *(2687525334, 1484888164, 2435992640, 2571326253),
            *(3505011570, 1977787386, 4229167616, 1670095092),
            *(1321409581, 1169126749, 3117360699),
            *(1686287695, 74413878, 519572082, 2951882906),
        ]

    def test_of_device_keys_stay(self) -> None:
        assert device_key(0, 1).hex() == "dfa8bb785f96312b972ad09b48675117"

    def test_of_devices_stay(self) -> None:
        drawn = [
            int(device_generator(KEY, purpose, 1).integers(2**32)) for purpose in DeviceRandomStream
        ]

        assert drawn == [
            *(3611224431, 2217750865, 1379322976),
            *(2614407371, 1974345649),
        ]

    def test_of_a_common_mask_stay(self) -> None:
        assert keyed_numbers(KEY, 2).tolist() == [14317193316798735637, 17731107087576214090]
