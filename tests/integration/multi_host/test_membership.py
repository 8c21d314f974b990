"""Sites that are added or retired when a run resumes."""

import json
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.cluster import PATIENCE_S, devices, serving, summary_in, wait_until
from support.expected_errors import raises
from support.loopback import loopback_server
from support.scripts import table_script, training_script

import comlad
from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.replay import replay_run
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_cli.main import main
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.records.reader import RunReader
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.result_files import ResultFiles

pytestmark = pytest.mark.integration

SIZES = (20, 24, 28, 32, 36, 40)
FIVE = {"count": 5, "tolerate": 1}
CHANGED = {"count": 6, "retired": [2], "tolerate": 1}
TOP_K = {"kind": "top-k", "keep": 4}


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    table_script.write_samples(tmp_path, SIZES)


def prepared(rounds: int, members: dict[str, Any], **changes: Any) -> PreparedRun:
    problem = table_script.problem(Path.cwd(), changes.pop("weights", "equal"))
    script = {"command": table_script.command(Path.cwd())}
    tables = {
        "rounds": rounds,
        "devices": script | members | changes.pop("devices", {}),
        "problem": problem,
        "aggregator": {"kind": "trimmed-mean"},
        "step": {"learning_rate": 0.05, "inverse_time": 1.0},
        **changes,
    }
    return prepare(read_experiment(tables))


def resume(run: PreparedRun, out: str = "simulated") -> dict[str, Any]:
    """Start or continue a run in this process."""
    return run_prepared(run, Path(out), RunSettings(checkpoint_every=100, resume=True)).to_json()


def replays_exactly(out: str) -> bool:
    reader = RunReader(Path(out))
    list(reader.read())
    return replay_run(reader).is_exact


@pytest.mark.parametrize(
    ("before", "after", "kind"),
    [
        (FIVE, CHANGED, "history-filter"),
        ({"count": 4}, {"count": 4, "retired": [2]}, "history-filter"),
        ({"count": 3}, {"count": 4}, "trimmed-mean"),
    ],
)
def test_a_run_keeps_its_default_aggregator(
    before: dict[str, Any], after: dict[str, Any], kind: str
) -> None:
    def run(rounds: int, members: dict[str, Any]) -> Any:
        tables = {
            "rounds": rounds,
            "devices": {"command": table_script.command(Path.cwd()), "tolerate": 1, **members},
            "problem": table_script.problem(Path.cwd()),
            "step": {"learning_rate": 0.05},
        }
        return comlad.run(tables, out="out", resume=True, engine="inprocess", progress=False)

    run(2, before)
    run(3, after)
    summary = run(4, after).summary

    assert summary["experiment"]["aggregator"]["kind"] == kind
    assert replays_exactly("out")


def test_the_schedule_continues_with_the_new_members() -> None:
    mean = {"aggregator": {"kind": "mean"}, "devices": {"tolerate": 0}}
    resume(prepared(2, FIVE, **mean))
    before = load_file("simulated/model.safetensors")["w"]
    os.remove("own-2.npz")  # a retired site's data is no longer needed
    changed = prepared(3, CHANGED, **mean)

    summary = resume(changed)

    gradients = [table_script.gradient(before, Path.cwd(), device) for device in (0, 1, 3, 4, 5)]
    expected = before - 0.05 / (1 + 2) * np.mean(gradients, axis=0)
    assert load_file("simulated/model.safetensors")["w"] == pytest.approx(expected)
    assert summary["membership_changes"] == [{"round": 2, "added": [5], "retired": [2]}]
    assert summary["faults"]["missing"] == 0


@pytest.mark.parametrize(
    "changes",
    [
        {"weights": "samples", "estimator": {"kind": "byz-dm21"}, "compressor": TOP_K},
        pytest.param(
            {
                "devices": {"per_round": 4, "byzantine": [2]},
                "downlink": {"bits": 8},
                "attack": {"kind": "sign-flip"},
            },
            marks=pytest.mark.long,
        ),
        pytest.param(
            {"devices": {"grace": 1.0}, "network": {"compute_s": 1.0, "compute_jitter": 0.9}},
            marks=pytest.mark.long,
        ),
    ],
    ids=["stateful", "sampled and attacked", "stragglers"],
)
def test_a_replay_and_a_report_follow_the_changes(changes: dict[str, Any]) -> None:
    resume(prepared(3, FIVE, **changes))
    resume(prepared(5, FIVE | {"count": 6}, **changes))
    summary = resume(prepared(8, CHANGED, **changes))

    main(["report", "simulated"])

    report = json.loads(Path("simulated/report.json").read_text())
    rows = report["by_device"]
    assert sum(row["accepted"] for row in rows) == summary["accepted"]
    assert 0 < rows[5]["accepted"] <= 5
    assert rows[2]["last_round"] < 5
    assert "retired device 2 before round 5" in Path("simulated/report.txt").read_text()
    assert replays_exactly("simulated")


def test_a_change_before_the_first_checkpoint_keeps_the_id_of_the_run(tmp_path: Path) -> None:
    with ResultFiles(tmp_path / "out", prepared(1, FIVE), resume=True) as crashed:
        run_id = crashed.run.id

    assert resume(prepared(1, CHANGED), out="out")["run_id"] == run_id


def test_a_replay_uses_the_verified_counts_of_each_round() -> None:
    for rounds, limit in ((2, 5), (4, 36)):
        verified = {"samples": [*SIZES[:4], limit]}
        summary = resume(prepared(rounds, FIVE, weights="samples", devices=verified))

    assert summary["weights"]["by_device"]["4"] == 36
    assert replays_exactly("simulated")


@pytest.mark.long
def test_running_devices_keep_their_state_and_a_retired_one_is_told(tmp_path: Path) -> None:
    changes = {"estimator": {"kind": "byz-dm21"}, "compressor": TOP_K}
    first = prepared(10**6, FIVE, devices={"quorum": 5}, **changes)

    with loopback_server(first, tmp_path) as server:
        address = server.address
        clients = [server.connect([device]) for device in range(5)]
        server.wait_for_rounds(3)
        rounds = server.stop()["rounds"]
        second = prepared(rounds + 3, CHANGED, devices={"quorum": 5}, **changes)
        with (
            loopback_server(second, tmp_path, resume=True, listen=address) as resumed,
            resumed.devices([5]),
        ):
            summary = resumed.finish()
            with pytest.raises(ServerRefusedError, match="device 2 has been retired"):
                clients[2].result(PATIENCE_S)

    resume(prepared(rounds, FIVE, **changes))
    assert "lost_states" not in summary
    assert summary["model_sha256"] == resume(second)["model_sha256"]


@pytest.mark.parametrize(
    ("before", "after", "changes", "message"),
    [
        (FIVE, FIVE | {"count": 4}, {}, "list their ids in devices.retired"),
        (CHANGED, FIVE | {"count": 6}, {}, "must stay in [devices] retired"),
        (
            FIVE,
            FIVE | {"retired": [2]},
            {"aggregator": {"kind": "trimmed-mean", "trim": 0.2}},
            "fewer attackers",
        ),
        (
            FIVE,
            FIVE | {"retired": [4]},
            {"weights": "samples", "devices": {"tolerate": 0.4, "cap": 0.4}},
            "retiring never lowers",
        ),
        (
            FIVE,
            FIVE | {"count": 6},
            {
                "seed": 0,
                "devices": {"byzantine": 2, "tolerate": 2},
                "attack": {"kind": "sign-flip"},
            },
            "], which must not change; list them in devices.byzantine",
        ),
    ],
    ids=["fewer ids", "a reused id", "trimming", "weight", "different attackers"],
)
def test_refuses_an_unsafe_change(
    before: dict[str, Any], after: dict[str, Any], changes: dict[str, Any], message: str
) -> None:
    resume(prepared(1, before, **changes))

    with pytest.raises(ConfigError) as refusal:
        resume(prepared(2, after, **changes))

    assert message in str(refusal.value)


def test_the_listed_attackers_and_a_new_quorum_may_accompany_a_change() -> None:
    attack = {"attack": {"kind": "sign-flip"}}
    drawn = {"byzantine": 1, "too_few": "skip", "quorum": 5}
    attackers = resume(prepared(1, FIVE, devices=drawn, **attack))["configured_byzantine"]

    listed = drawn | {"byzantine": attackers, "quorum": 6}
    summary = resume(prepared(2, FIVE | {"count": 6}, devices=listed, **attack))

    assert (summary["configured_byzantine"], summary["accepted"]) == (attackers, 11)


def test_a_run_with_central_data_names_start_from() -> None:
    def central(rounds: int, **members: Any) -> PreparedRun:
        problem = {"kind": "linear-regression"}
        tables = {"rounds": rounds, "devices": members, "problem": problem}
        return prepare(read_experiment(tables | {"step": {"learning_rate": 1e-6}}))

    resume(central(1, count=5))

    with pytest.raises(ConfigError, match=r"splits the data.*--start-from"):
        resume(central(2, count=6))
    with raises("conflict", "devices.retired"):
        central(2, count=5, retired=[2])


def scripts(rounds: int, members: dict[str, Any]) -> dict[str, Any]:
    return {
        "name": "federation",
        "rounds": rounds,
        "preset": "fedavg",
        "devices": {**members, "quorum": 5, "command": ["python", training_script.__file__]},
        "problem": {"kind": "script", "initial": os.path.abspath("initial.safetensors")},
        "estimator": {"kind": "ef21"},
        "compressor": TOP_K,
        "aggregator": {"kind": "trimmed-mean"},
        "step": {"inverse_time": 0.5},
    }


def issue_certificate(directory: str, holder: object) -> Path:
    """Follow the guide: the host requests a certificate, the operator signs, the host installs."""
    main(["keys", directory, "--request"])
    main(["keys", "ca", "--sign", f"{directory}/request.csr", "--for", str(holder)])
    main(["keys", directory, "--install", f"{directory}/request.crt"])
    return Path(directory)


@pytest.mark.long
def test_a_sixth_device_joins_and_one_retires_in_the_middle_of_a_run(tmp_path: Path) -> None:
    comlad.save_initial(training_script.new_model(), "initial.safetensors")
    main(["keys", "ca", "--init"])
    server_keys = issue_certificate("server", "server")

    with ExitStack() as stack:

        def start_script_device(address: str, device: int, faults: Sequence[str] = ()) -> Any:
            keys = issue_certificate(f"site-{device}", device).absolute()
            script = [sys.executable, training_script.__file__, *faults]
            options = ["--keys", keys, "--state", f"state-{device}", "--", *script]
            return stack.enter_context(devices(address, None, options=options))[0]

        with serving(scripts(4, FIVE), tmp_path, keys=server_keys) as first:
            sites = [
                start_script_device(first.address, device, ["wait:0:2"]) for device in range(5)
            ]
            wait_until(Path("waiting-0").exists, "round 2")
            first.process.send_signal(signal.SIGTERM)
            first.end()

        Path("continue").touch()
        resumed = scripts(4, CHANGED)
        with serving(resumed, tmp_path, "--resume", listen=first.address, keys=server_keys) as last:
            refusal = sites.pop(2).communicate(timeout=PATIENCE_S)[1]
            sites.append(start_script_device(first.address, 5))
            summary = last.finish()
        statuses = [site.wait(PATIENCE_S) for site in sites]

    assert statuses == [0] * 5
    assert "device 2 has been retired" in refusal
    assert last.says("added device 5 and retired device 2 before round 2")
    assert summary["final_model"]["received"] == [0, 1, 3, 4, 5]
    assert (summary["accepted"], summary["faults"]["missing"]) == (20, 0)
    assert "lost_states" not in summary
    assert summary["weights"]["by_device"].keys() == {"0", "1", "3", "4", "5"}

    replay = ["--engine=inprocess", "--replay=out/rounds.jsonl", "--out=replayed"]
    main(["run", "federation.toml", *replay])
    assert summary_in(Path("replayed"))["model_sha256"] == summary["model_sha256"]
