"""Which of a client's values survive a new Welcome, a new run and a new attempt."""

from dataclasses import FrozenInstanceError

import pytest
from support.samples import tables

from comlad.experiment.toml_tables import read_experiment
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import encode_dataset
from comlad_device.client.client import Client
from comlad_device.client.options import ClientOptions
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.setup.prepare import prepare

OPTIONS = ClientOptions("nowhere:0", devices=(0,))


def welcome(*assignments: str, run_id: str = "a" * 32) -> pb.Welcome:
    prepared = prepare(read_experiment(tables(*assignments)))
    encoded = encode_welcome(prepared, OPTIONS.devices, encode_dataset({}).digest())
    sent = pb.TrainResponse.FromString(encoded).welcome
    sent.run_id = run_id
    return sent


@pytest.fixture
def client() -> Client:
    """A client that has accepted the default Welcome."""
    client = Client(OPTIONS)
    client._attempt.accept_welcome(welcome())
    return client


def test_the_options_are_frozen() -> None:
    with pytest.raises(FrozenInstanceError):
        OPTIONS.server = "elsewhere:0"  # type: ignore[misc]


@pytest.mark.parametrize(
    ("assignments", "run_id", "keeps_joined_run", "is_same_run"),
    [
        pytest.param([], "a" * 32, True, True, id="restarted"),
        pytest.param(["rounds=777"], "a" * 32, True, True, id="extended"),
        pytest.param(["seed=777"], "a" * 32, False, True, id="changed under the same ID"),
        pytest.param([], "b" * 32, False, False, id="a different run"),
    ],
)
def test_a_welcome_ends_only_the_lifetimes_that_it_changes(
    client: Client,
    assignments: list[str],
    run_id: str,
    keeps_joined_run: bool,
    is_same_run: bool,
) -> None:
    joined_run = client._attempt.run
    utilization = client.process.utilization
    history = client.process.states.history

    client._attempt.accept_welcome(welcome(*assignments, run_id=run_id))

    assert (client._attempt.run is joined_run) == keeps_joined_run
    assert (client.process.utilization is utilization) == is_same_run
    assert (client.process.states.history is history) == is_same_run


def test_the_next_attempt_joins_again_and_keeps_the_states(client: Client) -> None:
    joined_run = client._attempt.run
    history = client.process.states.history

    client.begin_next_attempt()
    assert not client.has_joined
    client._attempt.accept_welcome(welcome())

    assert client.has_joined
    assert client._attempt.run is not joined_run
    assert client.process.states.history is history
