"""Runs with [privacy]: refused settings, the reported guarantee, and the ledger across restarts."""

import json
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    devices,
    run_comlad,
    running,
    serving,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.expected_errors import raises
from support.loopback import loopback_server
from support.notices import codes
from support.parity import compare_engines
from support.privacy_trials import private_tables, write_records
from support.viewing import report

from comlad.algorithms.estimators import ESTIMATORS
from comlad.errors import ConfigError
from comlad.experiment import read_experiment
from comlad.problems import SoftmaxRegression
from comlad.problems.datasets import read_device_samples
from comlad.rounds.privacy import PRIVATE_ESTIMATORS, epsilon_of
from comlad.wire import ReadyClaims, encode_ready
from comlad_deploy.kubernetes import Deployment, write_manifests
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_lab.engines.inprocess import Simulation
from comlad_server.event_loop.privacy import SentRounds
from comlad_server.setup import PreparedRun, prepare, with_device_data
from comlad_server.storage.result_files import Results

# comlad-device, killed when its third round is in the ledger.
_KILLED = """
import os
from comlad_device.privacy import ledger as _ledger
from comlad_device import cli
spend = _ledger.Ledger.spend
_ledger.Ledger.spend = lambda self: spend(self) == 3 and os.kill(os.getpid(), 9)
cli.main()
"""
_SIMULATED = "privacy.mode=simulated"


def simulated(directory: Path, *assignments: str) -> PreparedRun:
    experiment = read_experiment(private_tables(_SIMULATED, *assignments))
    return with_device_data(prepare(experiment), write_records(directory, experiment.devices.count))


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ("coding.load=2", "coding"),
        ("coding.tasks=redrawn", "coding"),
        ("sampling.batch_size=2", "sampling.batch_size"),
        ("local.steps=2", "local.steps"),
        *(
            (f"estimator.kind={kind}", "estimator.kind")
            for kind in sorted(ESTIMATORS.builtin.keys() - PRIVATE_ESTIMATORS)
        ),
        ("local.optimizer={kind='adamw',learning_rate=0.1}", "local.optimizer"),
        ("problem={kind='language-model',model='x',data='x.txt'}", "problem.kind"),
        ("preset=diloco local.optimizer={kind='adamw',learning_rate=0.1}", "local.optimizer"),
        ("audit={}", "audit"),
        ("problem={kind='quadratic'}", "problem.kind"),
        ("problem={kind='least-squares'}", "privacy.mode"),
        ("problem.standardize=true", "problem.standardize"),
        ("attack.kind=ipm", "attack.kind"),
        ("devices.redraw=true", "devices.redraw"),
        *(
            (f"privacy.{key}={x}", f"privacy.{key}")
            for key in ("epsilon", "delta", "clip")
            for x in (0, "inf")
        ),
        ("problem={kind='least-squares'} privacy={epsilon=1,delta=0.01}", "privacy.delta"),
    ],
)
def test_refuses_settings_that_break_the_guarantee(changes: str, key: str) -> None:
    with pytest.raises(ConfigError) as caught:
        prepare(read_experiment(private_tables(*changes.split())))

    assert caught.value.key == key


def test_refuses_a_plugin_that_only_inherits_clipping(tmp_path: Path) -> None:
    text = "from comlad.problems import SoftmaxRegression\nclass Own(SoftmaxRegression): ..."
    (tmp_path / "inherits.py").write_text(text)

    with pytest.raises(ConfigError, match="clipped_gradients"):
        prepare(read_experiment(private_tables(f"problem.kind={tmp_path}/inherits.py:Own")))


def test_refuses_settings_that_conflict_with_the_data(tmp_path: Path) -> None:
    with raises("invalid-value", "privacy.delta"):
        simulated(tmp_path, "privacy.delta=0.1")
    with raises("conflict", "--report"):
        with_device_data(simulated(tmp_path), write_records(tmp_path), reporting=[0])
    with raises("conflict", "privacy.mode"):
        Simulation(simulated(tmp_path, "privacy.mode=protected"))


def test_refuses_a_file_whose_width_reveals_a_record(tmp_path: Path) -> None:
    (tmp_path / "sparse").write_text("0 1:1\n1 2:1\n")
    problem = SoftmaxRegression(data="devices", shape=(2,), classes=2)

    with pytest.raises(ConfigError, match="LIBSVM"):
        read_device_samples(problem, f"{tmp_path}/sparse", [0], private=True)


def test_says_what_to_expect(tmp_path: Path) -> None:
    *_, promise, cost, mode = simulated(tmp_path).describe()

    assert "privacy: epsilon = 2, delta = 1e-05 for each of 20 records after 4 rounds" in promise
    assert f"{2 / 0.50155 * 6**0.5 / (10 * 2**0.5):.2f} times the clip" in cost
    assert "protects nobody" in mode
    assert "no useful model" in simulated(tmp_path, "rounds=400").describe()[-2]
    assert codes(simulated(tmp_path, "privacy.epsilon=11").warnings)[0] == "weak-epsilon"


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        *(f"estimator.kind={kind}" for kind in PRIVATE_ESTIMATORS),
        "downlink.bits=8",
        "devices.count=3 devices.byzantine=1 attack.kind=ipm estimator.kind=momentum",
        "devices.count=3 devices.byzantine=1 attack.kind=label-flip devices.per_round=2",
    ],
)
def test_simulated_noise_has_the_same_bits_on_a_network(tmp_path: Path, changes: str) -> None:
    summary = compare_engines(simulated(tmp_path, *changes.split()), tmp_path, 1)

    assert (summary["privacy"]["mode"], summary["privacy"]["against"]) == ("simulated", "nobody")


def test_devices_get_the_scales_of_the_servers_samples(tmp_path: Path) -> None:
    test = write_records(tmp_path).format(device=0)

    compare_engines(
        simulated(tmp_path, f"problem.test={test}", "problem.standardize=test"), tmp_path, 2
    )


def test_the_server_refuses_a_device_without_noise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "comlad_device.client._joining.encode_ready", lambda *_: encode_ready(ReadyClaims())
    )

    with loopback_server(simulated(tmp_path), tmp_path) as server:
        with pytest.raises(ServerRefusedError, match=r"^FAILED_PRECONDITION: .*noise"):
            server.connect([0]).result(PATIENCE_S)


def test_is_not_resumed_with_more_rounds(tmp_path: Path) -> None:
    with loopback_server(simulated(tmp_path), tmp_path) as server, server.devices([0, 1]):
        server.finish()

    with loopback_server(simulated(tmp_path, "rounds=5"), tmp_path, resume=True) as server:
        with raises("mismatch", "rounds"):
            server.finish()


def test_counts_sent_rounds_over_restarts_without_a_checkpoint(tmp_path: Path) -> None:
    experiment = prepare(read_experiment(private_tables())).experiment
    counts = []
    assert experiment.privacy is not None

    for resumes in (False, True, True, False):
        with Results(tmp_path, experiment, None, resumes) as results:
            hook = SentRounds(results)
            for ids in ([0], [1], [1]):  # device 1 joins again during the round
                hook.sending_round(ids)
            hook.stop()
            counts.append(hook.most)

    assert counts == [2, 4, 6, 2]


def test_a_killed_server_forgets_no_sent_round(tmp_path: Path) -> None:
    experiment = prepare(read_experiment(private_tables())).experiment
    assert experiment.privacy is not None

    with Results(tmp_path, experiment) as results:
        killed = SentRounds(results)
        for _ in range(17):
            killed.sending_round([0])

        assert SentRounds(results).most == 17 + 15


def test_kubernetes_only_simulates(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--ledger"):
        Deployment(read_experiment(private_tables("privacy={epsilon=1}")), data="{device}.csv")

    write_manifests(
        Deployment(read_experiment(private_tables(_SIMULATED)), data="{device}.csv"), tmp_path
    )

    assert "--simulate-privacy" in (tmp_path / "devices.yaml").read_text()


@pytest.mark.long
def test_both_engines_simulate(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, private_tables("privacy={epsilon=2}"))
    data = write_records(tmp_path)
    engines = ("processes", "inprocess")

    for engine in engines:
        done = run_comlad(
            "run", file, "--data", data, "--engine", engine, "--out", tmp_path / engine
        )
        assert "privacy: SIMULATED" in done.stdout, done.stderr

    assert len({summary_in(tmp_path / engine)["model_sha256"] for engine in engines}) == 1
    report(tmp_path / "processes", replay=True, data=data)


@pytest.mark.long
def test_the_ledger_counts_over_restarts_of_device_and_server(tmp_path: Path) -> None:
    tables = private_tables("privacy={epsilon=2}", "devices.count=1", "estimator.kind=momentum")
    ledger = tmp_path / "privacy.jsonl"
    options = ["--data", write_records(tmp_path), "--ledger", str(ledger), "--max-epsilon", "4"]

    def entry() -> Any:
        return json.loads(ledger.read_text())

    with serving(tables, tmp_path, "--checkpoint-every", 1) as server:
        command = [sys.executable, "-c", _KILLED, "--server", server.address, "--device", "0"]
        with running([*command, *options]) as killed:
            assert killed.wait(PATIENCE_S) == -signal.SIGKILL
        server.process.terminate()
        server.end()
    assert (server.rounds_closed(), entry()["rounds"]) == (2, 3)

    first = min((server.out / "checkpoints").iterdir())  # after one round
    with serving(tables, tmp_path, "--resume-from", first) as server:
        server.process.send_signal(signal.SIGSTOP)
        with devices(server.address, 0, 0, options=options) as both:
            wait_until(lambda: any(each.poll() for each in both), "one to find the ledger in use")
            server.process.send_signal(signal.SIGCONT)
            summary = server.finish()
            logs = {each.wait(PATIENCE_S): each.communicate()[1] for each in both}

    assert "is in use" in logs[2]
    assert "the run exceeds its epsilon" in logs[0]
    assert (entry()["rounds"], entry()["finished"]) == (3 + 3, True)
    assert (summary["privacy"]["mode"], summary["privacy"]["noise"]) == (
        "protected",
        entry()["noise"],
    )
    assert summary["privacy"]["rounds"] == 3 + 3
    assert summary["privacy"]["epsilon"] == pytest.approx(
        epsilon_of(entry()["mu_squared"] ** 0.5, 1e-5), abs=1e-4
    )
    report(server.out, replay=True)
    assert "the plan was 2 over 4 rounds" in (server.out / "report.txt").read_text()
    assert "noise is secret" in (server.out / "report.txt").read_text()
