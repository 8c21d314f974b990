"""Processes that share a launcher, but no process group, are ranks or separate devices."""

import pytest

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("devices", "keys", "are_separate"),
    [
        (("0", "1"), ("keys", "keys"), True),
        ((None, None), ("keys-0", "keys-1"), True),
        ((None, None), ("keys", "keys"), False),
        # comlad-device reads the ID from the certificate, but runs only on the node of rank 0.
        (("3", None), ("keys", "keys"), False),
    ],
)
def test_processes_are_separate_devices_only_if_their_identities_differ(
    devices: tuple[str | None, ...], keys: tuple[str, ...], are_separate: bool
) -> None:
    from comlad_device.script.ranks.joining import _are_separate_devices, _Identity

    identities = [
        _Identity(device=device, keys=directory, invitation=None)
        for device, directory in zip(devices, keys, strict=True)
    ]

    assert _are_separate_devices(identities) == are_separate
