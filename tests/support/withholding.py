"""Make a simulated device withhold the private states that audits ask for."""

from collections.abc import Callable
from typing import Any

import pytest

from comlad_lab.engines.inprocess import Simulation
from comlad_server.rounds import FetchStates


def withhold(monkeypatch: pytest.MonkeyPatch, device: int, when: Callable[[int], bool]) -> None:
    """Fail the uploads of a device after each round for which `when` returns True."""
    fetch_states = Simulation._fetch_states

    def fetch_without_device(simulation: Simulation, fetch: FetchStates, byte_count: Any) -> None:
        fetch_states(simulation, fetch, byte_count)
        closed_round = simulation.session.state.round - 1
        if when(closed_round) and fetch.states.pop(device, None) is not None:
            fetch.failures[device] = "withheld"

    monkeypatch.setattr(Simulation, "_fetch_states", fetch_without_device)
