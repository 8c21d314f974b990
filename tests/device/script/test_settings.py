"""A restored state does not undo a setting that has changed on --resume."""

from typing import Any

import numpy as np
import pytest
from scripts.stateful_script import Schedule

from comlad.errors import ComladError
from comlad_device.script._facts import FactReader, RunConfig, RunFacts
from comlad_device.script._state import ScriptState


class Script:
    """A script that has copied its rate into its state before the loop."""

    def __init__(self, rate: float) -> None:
        facts = RunFacts("0" * 32, "run", rounds=4, device_count=2, config={"rate": rate})
        self.reader = FactReader(facts)
        self.config = RunConfig(self.reader)
        self.schedule = Schedule()
        self.schedule.rate = self.config["rate"]
        self.values: dict[str, Any] = {
            "schedule": self.schedule,
            "groups": [{"betas": (rate, 0.5)}],
            "steps": 0,
            "rng": np.random.default_rng(),
        }
        self.state = ScriptState({"w": np.zeros(2)}, [], self.values)
        self.state.begin(self.reader.seen_before_loop)
        self.reader.update(facts)


def test_a_constant_setting_gets_the_new_value_and_the_progress_is_kept() -> None:
    script = Script(rate=1.0)
    script.values["steps"] = 7

    for rate in (2.0, 2.0, 3.0):
        snapshot = script.state.capture()
        draw = script.values["rng"].random()
        script = Script(rate)
        script.state.restore(snapshot)

        assert script.schedule.rate == rate
        assert script.values["groups"] == [{"betas": (rate, 0.5)}]
        assert script.values["steps"] == 7
        assert script.values["rng"].random() == draw
        assert script.state.conflict is None


def test_a_decayed_setting_is_refused_unless_the_loop_reads_the_new_value() -> None:
    first, second = Script(rate=1.0), Script(rate=2.0)
    first.schedule.step()

    second.state.restore(first.state.capture())

    assert second.state.conflict is not None
    with pytest.raises(ComladError, match=r"restored state\['schedule'\]\['rate'\] was computed"):
        second.state.conflict.check(second.reader)
    second.schedule.rate = second.config["rate"]
    second.state.conflict.check(second.reader)


@pytest.mark.torch
def test_a_pytorch_optimizer_keeps_its_momentum_and_gets_the_new_learning_rate() -> None:
    import torch

    def begun(rate: float) -> tuple[Any, ScriptState]:
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9)
        state = ScriptState(model, [], {"optimizer": optimizer})
        state.begin(facts={"run.config['rate']": str(rate)})
        model(torch.ones(1)).backward()
        return optimizer, state

    first, first_state = begun(0.1)
    first.step()
    second, second_state = begun(0.2)

    second_state.restore(first_state.capture())

    assert second.param_groups[0]["lr"] == 0.2
    assert second.state_dict()["state"][0]["momentum_buffer"].item() == 1
