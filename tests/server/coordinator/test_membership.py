"""Retired devices, as the coordinator sees them."""

import json
from typing import Any

import pytest
from support.coordinator_driver import Driver
from support.expected_errors import raises

from comlad.rounds.device_settings import Devices
from comlad_server.coordinator import Membership, inputs
from comlad_server.records.json_values import from_json_values, to_json_values

MEMBERS = (0, 1, 3, 4)


def without_device_2(*, weighted: bool = False, **devices: Any) -> Driver:
    """Five ids with f = 1, of which four are connected."""
    keys = {"tolerate": 1, "retired": [2], **devices}
    return Driver(uses_scripts=True, is_weighted=weighted, connected=MEMBERS, **keys)


def test_a_retired_device_is_neither_awaited_nor_missing() -> None:
    driver = without_device_2(quorum=4, too_few="wait")
    assert driver.proceeds_at() == 0

    driver.open().reply(*MEMBERS)

    assert driver.proceeds_at() == 0
    assert not driver.cohort.missing
    assert driver.coordinator.absent() == []


@pytest.mark.parametrize("devices", [{}, {"tolerate": 0.2}, {"missing": "fault"}, {"per_round": 4}])
def test_retiring_does_not_lower_f(devices: dict[str, Any]) -> None:
    driver = without_device_2(**devices)

    driver.open().reply(*MEMBERS)

    assert driver.tally()[:2] == (MEMBERS, 1)


def test_revoking_the_certificate_of_a_retired_device_does_not_lower_f() -> None:
    driver = without_device_2()
    driver.handle(inputs.CertificateRevoked(2, "its certificate was revoked"))

    driver.open().reply(*MEMBERS)

    assert driver.tally().f == 1


@pytest.mark.parametrize(("tolerate", "byzantine_weight"), [(0.2, 200), (1, 100)])
def test_the_byzantine_weight_still_covers_the_remaining_devices(
    tolerate: float, byzantine_weight: int
) -> None:
    samples = [100, 100, 550, 100, 150]
    driver = without_device_2(weighted=True, tolerate=tolerate, samples=samples)
    driver.handle(inputs.Claimed({0: 100, 1: 100, 3: 100, 4: 100 if tolerate == 1 else 150}))

    driver.open().reply(*MEMBERS)

    assert driver.tally().f == byzantine_weight


def test_a_resumed_run_does_not_wait_for_a_device_that_was_absent_and_has_retired() -> None:
    driver = Driver(uses_scripts=True, tolerate=1, retired=[2], connected=[0, 1, 3], was_absent={2})

    assert driver.proceeds_at() == 60  # device 4 is newly absent


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"retired": (5,)}, "retired"),
        ({"retired": (1, 1)}, "retired"),
        ({"retired": (0, 1, 2), "tolerate": 1}, "retired"),
        ({"retired": (0,), "tolerate": 0.4}, "retired"),
        ({"retired": (0,), "byzantine": (0, 1)}, "retired"),
        ({"retired": (0, 1, 2, 3, 4)}, "retired"),
        ({"retired": (0,), "quorum": 5}, "quorum"),
        ({"retired": (0,), "per_round": 5}, "per_round"),
        ({"retired": (0,), "cap": 0.2}, "cap"),
    ],
)
def test_refuses_to_retire_a_needed_device(keys: dict[str, Any], key: str) -> None:
    with raises("invalid-value", key):
        Devices(count=5, **keys)


def test_refuses_to_await_a_retired_device() -> None:
    with raises("conflict", "always_await"):
        Devices(count=5, retired=(2,), always_await=(2,))


def test_a_membership_survives_its_record() -> None:
    devices = Devices(count=3, retired=(1,), quorum=2, samples=(5, 6, 7), cap=0.6)

    recorded = json.loads(json.dumps(to_json_values(Membership.of(devices))))

    assert from_json_values(recorded, Membership).applied_to(Devices(count=9)) == devices
