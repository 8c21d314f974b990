"""A host whose files differ from the server's is refused when it joins, instead of being banned."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.breaking_link import BreakingLink
from support.cluster import PATIENCE_S, SMALL, devices, serving, summary_in
from support.example_copies import EXAMPLES
from support.expected_errors import raises
from support.loopback import loopback_server

from comlad.errors import MessageError
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.network.connections.device_claims import check_data_digests
from comlad_server.setup.distribution import data_digests_for
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration


@pytest.fixture
def tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """An audited experiment with the problem of the plugin guide, whose host is `tmp_path`."""
    code = (EXAMPLES / "plugins/sharded.py").read_text("utf-8")
    (tmp_path / "sharded.py").write_text(code)
    (tmp_path / "shards").mkdir()
    for subset in range(4):
        write_shard(tmp_path, subset, subset)
    monkeypatch.chdir(tmp_path)

    problem = {"kind": f"{tmp_path}/sharded.py:Sharded"}
    return SMALL | {"problem": problem, "coding": {"tasks": "redrawn"}, "audit": {}}


def write_shard(host: Path, subset: int, value: float) -> None:
    # A running device may read the shard at any time, so it must never see half a file.
    np.save(host / "draft.npy", np.full((3, 10), float(value)))
    (host / "draft.npy").replace(host / f"shards/{subset}.npy")


@pytest.mark.long
def test_refuses_an_outdated_host_until_it_has_the_same_files(
    tables: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = tmp_path / "host"
    shutil.copytree(tmp_path / "shards", host / "shards")
    write_shard(host, 2, -1)
    options = ["--code", tmp_path]

    with serving(tables, tmp_path) as server:
        monkeypatch.chdir(host)
        with devices(server.address, "0-3", options=options) as (outdated,):
            _, errors = outdated.communicate(timeout=PATIENCE_S)
        shutil.copy(tmp_path / "shards/2.npy", host / "shards")
        with devices(server.address, "0-3", options=options):
            assert server.process.wait(PATIENCE_S) == 0

    assert outdated.returncode == 1
    assert "differs from the server's in subset 2;" in errors
    summary = summary_in(server.out)
    assert (summary["accepted"], summary["audit"]["caught"]) == (40, [])


@pytest.mark.long
def test_checks_the_files_again_after_a_broken_connection(
    tables: dict[str, Any], tmp_path: Path
) -> None:
    del tables["audit"]
    with loopback_server(tables | {"rounds": 10**6}, tmp_path) as server:
        link = BreakingLink(server.address, {})
        client = server.connect(range(4), address=link.address)
        server.wait_for_rounds(1)
        write_shard(tmp_path, 1, -1)
        link.break_now()

        with pytest.raises(ServerRefusedError, match="in subset 1;"):
            client.result(PATIENCE_S)
        link.close()
        server.stop()


@pytest.mark.parametrize(("reassign", "subsets"), [(False, [1]), (True, [0, 1, 2, 3])])
def test_a_host_needs_only_the_subsets_that_it_can_be_assigned(
    tables: dict[str, Any], reassign: bool, subsets: list[int]
) -> None:
    tables |= {"coding": {"tasks": "fixed"}, "audit": {"reassign": reassign}}

    assert list(data_digests_for(prepare(read_experiment(tables)), [1])) == subsets


def test_refuses_to_resume_after_the_data_of_the_server_has_changed(
    tables: dict[str, Any], tmp_path: Path
) -> None:
    settings = RunSettings(checkpoint_every=100, resume=True)
    run_prepared(prepare(read_experiment(tables)), tmp_path / "out", settings)
    write_shard(tmp_path, 2, -1)

    with raises("mismatch"):
        run_prepared(prepare(read_experiment(tables | {"rounds": 12})), tmp_path / "out", settings)


def test_names_a_subset_that_cannot_be_read(tables: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "shards/3.npy").unlink()

    with raises("unreadable", "problem"):
        prepare(read_experiment(tables))


def test_rejects_a_wrong_number_of_digests() -> None:
    with raises("wrong-size", "Ready.data_digests", MessageError):
        check_data_digests({0: 1}, [])


def test_the_refusal_fits_into_a_grpc_status_if_thousands_of_subsets_differ() -> None:
    count = 10_000
    with pytest.raises(MessageError) as raised:
        check_data_digests(dict.fromkeys(range(count), 0), [0, 1] * (count // 2))

    assert len(str(raised.value)) < 1000  # a client drops a status above 8 KiB
