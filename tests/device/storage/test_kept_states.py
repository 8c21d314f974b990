"""A device's state belongs to one run and to one structure of a script."""

from contextlib import closing
from pathlib import Path

import pytest
from support.samples import exchanging, first_plan

from comlad.experiment import read_experiment
from comlad.rounds import device_messages
from comlad.v1 import training_pb2 as pb
from comlad.wire import Welcome, decode_welcome, encode_dataset
from comlad_device.storage.kept_states import KeptStates
from comlad_server.messages import encode_welcome
from comlad_server.setup import prepare

PREPARED = prepare(read_experiment(exchanging("preset=diloco", "devices.count=1")))


def welcome_to(run_id: str) -> Welcome:
    digest = encode_dataset(PREPARED.data.train).digest()
    data = encode_welcome(PREPARED, (0,), digest, run_id=run_id)
    return decode_welcome(pb.TrainResponse.FromString(data).welcome, (0,))


def train_one_round(states: KeptStates, run: Welcome, signature: str) -> None:
    states.begin_run(run)
    group = states.load(run, PREPARED.device_group(), signature)
    assignment = first_plan(PREPARED).assignment_for([0])
    payloads, after = device_messages(group, assignment, {})
    states.add(assignment, group, {}, after, payloads)


@pytest.mark.parametrize("is_saved", [False, True], ids=["in memory", "on disk"])
@pytest.mark.parametrize("change", ["nothing", "run", "script"])
def test_a_different_run_or_script_starts_without_a_state(
    tmp_path: Path, change: str, is_saved: bool
) -> None:
    run = welcome_to("a" * 32)
    with closing(KeptStates(tmp_path if is_saved else None)) as states:
        train_one_round(states, run, signature="sgd")

        if change == "run":
            run = welcome_to("b" * 32)
            states.begin_run(run)
        signature = "adam" if change == "script" else "sgd"
        states.load(run, PREPARED.device_group(), signature)

        assert bool(states.history.latest) == (change == "nothing")
