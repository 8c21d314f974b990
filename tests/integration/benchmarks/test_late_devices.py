"""The benchmark of late devices starts real programs, and reads the server's records."""

import pytest

from benchmarks import late_devices


@pytest.mark.long
@pytest.mark.integration
def test_counts_the_rounds_of_the_first_device(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(late_devices, "_DEVICES", 3)
    tables = {"rounds": 2, "preset": "com-lad", "devices": {"count": 3, "tolerate": 1}}
    scenario = late_devices.Scenario("quick", tables, dict.fromkeys(range(3), 0.0))

    outcome = late_devices.run(scenario)

    # The account's initial 60 s pay for any jitter.
    assert (outcome.rounds, outcome.counted_share) == (2, 1.0)
