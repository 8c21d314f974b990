"""A device is sent the data of the subsets that it can be asked for, and no other."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from support.cluster import PATIENCE_S, SMALL, wait_until
from support.loopback import LoopbackServer, loopback_server
from support.recording import recorded
from support.scripts.stranger import Stranger, join

from comlad.experiment.toml_tables import read_experiment
from comlad_server.records.events.defense import StrangerRejected
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

FIXED = SMALL | {"coding": {"tasks": "fixed"}}


def samples_seen(tables: dict[str, Any], directory: Path) -> set[int]:
    """Train; the subsets of which device 0 was sent samples."""
    train = prepare(read_experiment(tables)).data.train
    sizes = train.get("sizes", np.ones(4, int)).astype(int)
    subset_of = np.repeat(np.arange(4), sizes)

    with loopback_server(tables, directory) as server, recorded(server.address) as (proxy, _, sent):
        others = server.connect([1, 2, 3])
        server.address = proxy
        device = server.connect([0])
        server.finish()
        assert device.result(PATIENCE_S) == others.result(PATIENCE_S) == tables["rounds"]

    seen = [row.tobytes() in sent for row in train["features"]]
    assert all(np.array(seen)[subset_of == 0])
    return set(subset_of[seen].tolist())


LEAST_SQUARES = {"kind": "least-squares", "samples": 14, "dimension": 30}


@pytest.mark.parametrize(
    ("changes", "subsets"),
    [
        pytest.param({"coding": {"tasks": "fixed"}}, {0}, marks=pytest.mark.long),
        pytest.param(
            {"coding": {"tasks": "fixed"}, "problem": LEAST_SQUARES}, {0}, marks=pytest.mark.long
        ),
        ({"coding": {"tasks": "fixed", "load": 2}, "problem": LEAST_SQUARES}, {0, 1}),
        pytest.param({"coding": {"load": 2}}, {0, 1, 2, 3}, marks=pytest.mark.long),
    ],
    ids=["one sample each", "several samples", "load 2", "redrawn tasks"],
)
def test_a_device_is_sent_the_samples_of_its_tasks_only(
    changes: dict[str, Any], subsets: set[int], tmp_path: Path
) -> None:
    assert samples_seen(SMALL | changes, tmp_path) == subsets


@pytest.fixture(scope="module")
def waiting(keys: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoopbackServer]:
    with loopback_server(FIXED, tmp_path_factory.mktemp("waiting"), keys=keys) as server:
        yield server


def test_a_dataset_is_only_for_the_devices_to_which_it_was_announced(
    waiting: LoopbackServer, keys: Path
) -> None:
    with (
        Stranger(waiting.address, [], keys / "device-0") as first,
        Stranger(waiting.address, [], keys / "device-1") as second,
    ):
        sha256 = first.welcome.dataset_sha256

        assert len(first.fetch_dataset(sha256)) == first.welcome.dataset_bytes
        with pytest.raises(grpc.RpcError) as error:
            second.fetch_dataset(sha256)

    assert error.value.code() == grpc.StatusCode.NOT_FOUND
    assert sha256.hex() in str(error.value.details())


def test_a_token_is_valid_on_any_connection_with_its_key_until_its_stream_ends(
    waiting: LoopbackServer, keys: Path
) -> None:
    def fetch(key: str) -> int | grpc.StatusCode:
        with Stranger(waiting.address, keys=keys / key) as other:
            try:
                return len(other.fetch_dataset(welcome.dataset_sha256, welcome.token))
            except grpc.RpcError as error:
                return error.code()

    with Stranger(waiting.address, keys=keys / "device-2") as device:
        device.send(join([]))
        welcome = device.read().welcome

        assert fetch("device-2") == welcome.dataset_bytes
        assert fetch("device-3") == grpc.StatusCode.PERMISSION_DENIED

    wait_until(lambda: waiting.count("not_ready") > 0, "the end of the stream")
    assert fetch("device-2") == grpc.StatusCode.UNAVAILABLE
    assert any(isinstance(e, StrangerRejected) and "token" in e.reason for e in waiting.events)
