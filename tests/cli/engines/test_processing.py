"""The predicted processing time of a round."""

from typing import Any

import pytest

from comlad.algorithms.compression import COMPRESSORS
from comlad.arrays.tensors import Layout
from comlad_cli.bandwidth.traffic import Federation
from comlad_cli.engines.processing import _STAGE_COSTS, device_seconds, server_seconds
from comlad_server.setup.prepare import method_for_layout
from comlad_server.training.stages.method import Method


def method_of(preset: Any, devices: int = 4) -> Method:
    layout = Layout(parameters={"weights": (10**8,)}, buffers={}, integers={})
    experiment = Federation(layout, devices).experiment({"preset": preset})
    return method_for_layout(experiment, layout)


def test_every_built_in_compressor_has_a_measured_cost() -> None:
    assert set(_STAGE_COSTS) == set(COMPRESSORS.builtin.values())


@pytest.mark.parametrize(
    ("preset", "has_script", "saves"),
    [
        ("fedavg", True, False),  # there is no state
        ("sparseloco", True, True),  # the error vector
        ("low-bandwidth", False, False),  # the momentum stays in memory
    ],
)
def test_charges_for_saving_only_if_a_device_saves_before_each_reply(
    preset: str, has_script: bool, saves: bool
) -> None:
    method = method_of(preset)
    state = method.state._replace(has_script=has_script)

    seconds = device_seconds(method, state)

    assert (seconds.saving > 0) == saves


def test_the_server_decodes_each_reply_but_steps_only_once() -> None:
    preset = {"kind": "diloco", "bits": 4}

    one, two, three = (server_seconds(method_of(preset, devices=count)) for count in (1, 2, 3))

    assert three - two == pytest.approx(two - one)
    assert one < two < 2 * one
