"""Plugins, filters, scripts, local data and resuming on real SSH hosts."""

import shutil
import sys
from typing import Any

import numpy as np
import pytest
from support.cluster import (
    DIGITS,
    SAFE_DEADLINE_S,
    read_rounds,
    summary_in,
    wait_until,
)
from support.example_copies import EXAMPLES
from support.paths import SCRIPTS
from support.ssh_hosts import Bed
from support.ssh_runs import (
    ENDLESS,
    SIX_DEVICES,
    leftovers,
    live_run,
    run_on_hosts,
    simulated_digest,
)
from support.summaries import purpose_bytes

import comlad

pytestmark = [pytest.mark.integration, pytest.mark.long]


def assert_gives_the_simulated_model(bed: Bed, tables: dict[str, Any]) -> None:
    done = run_on_hosts(bed, tables)

    assert done.returncode == 0, done.stderr
    summary = summary_in(bed.laptop.home / "out")
    assert summary["faults"]["missing"] == 0
    assert summary["model_sha256"] == simulated_digest(bed, tables)
    assert leftovers(bed) == []


def script_experiment(bed: Bed, *command: str) -> dict[str, Any]:
    """Three devices that run stateful_script.py, which is in the laptop's home directory."""
    shutil.copy(SCRIPTS / "stateful_script.py", bed.laptop.home)
    model = {"body": np.zeros(256, np.float32)}
    comlad.save_initial(model, bed.laptop.home / "initial.safetensors")
    tables = SIX_DEVICES | {
        "devices": {"count": 3, "byzantine": [2], "tolerate": 1, "command": list(command)},
        "problem": {"kind": "script", "initial": "initial.safetensors"},
        "preset": "fedavg",
    }
    del tables["step"]
    return tables


def test_honest_hosts_get_the_compressor_but_not_the_attack(two_hosts: Bed) -> None:
    shutil.copytree(EXAMPLES / "plugins", two_hosts.laptop.home / "plugins")
    plugins = {
        "compressor": {"kind": "plugins/int8.py:Int8"},
        "attack": {"kind": "plugins/edge.py:Edge"},
    }

    assert_gives_the_simulated_model(two_hosts, SIX_DEVICES | plugins)

    def sent_to(host: str) -> list[str]:
        files = two_hosts[host].home.glob(".cache/comlad/bundles/files-*/**/*.py")
        return sorted(file.name for file in files)

    assert sent_to("host-a") == ["int8.py"]
    assert sent_to("host-b") == ["edge.py", "int8.py"]


def test_runs_a_filter(one_host: Bed) -> None:
    command = [sys.executable, str(SCRIPTS / "filter_program.py"), "flip"]
    attack = {"kind": "filter", "command": command, "timeout_s": 60}

    assert_gives_the_simulated_model(one_host, SIX_DEVICES | {"attack": attack})


@pytest.mark.parametrize("attack", ["alie", "backdoor", "model-negation"])
def test_an_attacker_gets_the_training_data_but_not_its_source(two_hosts: Bed, attack: str) -> None:
    tables = DIGITS | {
        "rounds": 5,
        "devices": {"count": 10, "byzantine": [8, 9]},
        "coding": {"load": 1},  # the server sends each device only its own subset
        "attack": {"kind": attack},
    }

    assert_gives_the_simulated_model(two_hosts, tables)

    receivers = [host.name for host in two_hosts.hosts if any(host.home.rglob("training-data.npz"))]
    assert receivers == ["host-b"]
    assert not list(two_hosts["host-b"].home.glob(".cache/comlad/bundles/scikit-learn-*"))


def test_runs_a_whole_device_as_the_attack(one_host: Bed) -> None:
    program = one_host.laptop.home / "attacker"  # like a binary, it has no suffix
    program.write_text("#!/bin/sh\nexec python -m comlad_device.byzantine --attack sign-flip\n")
    program.chmod(0o755)

    done = run_on_hosts(one_host, SIX_DEVICES | {"attack": {"command": ["./attacker"]}})

    assert done.returncode == 0, done.stderr
    assert summary_in(one_host.laptop.home / "out")["model_sha256"] == simulated_digest(
        one_host, SIX_DEVICES
    )


def test_a_script_leaves_its_output_in_the_runs_directory(two_hosts: Bed) -> None:
    # test_projects.py checks the same for a script that is started by its path.
    tables = script_experiment(two_hosts, "python", "-m", "stateful_script")

    assert_gives_the_simulated_model(two_hosts, tables)

    (project,) = two_hosts["host-a"].home.glob(".local/state/comlad/runs/*/*")
    saved = sorted(path.name for path in project.iterdir())
    assert saved == ["final-0.npz", "final-1.npz"]


def test_a_script_that_cannot_start_gives_its_reason_for_each_host(two_hosts: Bed) -> None:
    tables = script_experiment(two_hosts, "python", "broken.py")
    tables["devices"] |= {"count": 2, "byzantine": [], "tolerate": 0}
    del tables["attack"]
    lines = [
        "import pathlib, time",
        "gate = pathlib.Path.home() / 'gate'",
        "gate.touch()",
        "while gate.exists():",
        "    time.sleep(0.05)",
        "import a_missing_package",
    ]
    (two_hosts.laptop.home / "broken.py").write_text("\n".join(lines))
    gates = [host.home / "gate" for host in two_hosts.hosts]

    with live_run(two_hosts, tables) as run:
        # The launcher collects failures for only a few seconds, so the scripts must fail together.
        wait_until(lambda: all(gate.exists() for gate in gates), "both scripts")
        for gate in gates:
            gate.unlink()
        assert run.wait() == 1

    assert "cannot start the devices on all hosts" in run.output
    assert '\n  host-a: "device ' in run.output
    assert '\n  host-b: "device ' in run.output
    for host in two_hosts.hosts:
        log = two_hosts.laptop.home / f"out/logs/{host.name}.log"
        assert "No module named 'a_missing_package'" in log.read_text()
    assert leftovers(two_hosts) == []


def test_a_run_ends_once_it_waits_only_for_failed_scripts(one_host: Bed) -> None:
    kills = [f"kill:0:{round}" for round in range(2, 6)]  # the first start, and three restarts
    tables = script_experiment(one_host, "python", "stateful_script.py", *kills)
    tables["devices"] |= {"too_few": "wait", "quorum": 3, "deadline_s": 1}

    done = run_on_hosts(one_host, tables)

    assert done.returncode == 1
    assert "too few devices remain" in done.stderr
    assert '\n  host-a: "device 0 failed' in done.stderr
    assert leftovers(one_host) == []

    resumed = run_on_hosts(one_host, tables, "--resume")  # each fault happens once in a directory

    assert resumed.returncode == 0, resumed.stderr
    assert summary_in(one_host.laptop.home / "out")["rounds"] == 10


def test_a_script_that_never_exits_cannot_hold_up_the_command(one_host: Bed) -> None:
    tables = script_experiment(one_host, "python", "lingering.py")
    lines = [
        "import os, signal, stateful_script",
        "stateful_script.main()",
        "if os.environ['COMLAD_DEVICE'] == '1':",
        "    signal.pause()",
    ]
    (one_host.laptop.home / "lingering.py").write_text("\n".join(lines))

    with live_run(one_host, tables, constants="supervision._LAST_SCRIPTS_WAIT_S = 1") as run:
        assert run.wait() == 0, run.output

    assert "stopping the unfinished script of device 1" in run.output
    assert leftovers(one_host) == []


def test_resumes_with_the_states_that_the_hosts_have_saved(two_hosts: Bed) -> None:
    # The server cannot restore the momentum of a device.
    tables = ENDLESS | {"estimator": {"kind": "momentum"}}
    with live_run(two_hosts, tables, hosts="host-a") as run:
        run.wait_for_round(missing=[])
        run.interrupt()
    rounds = summary_in(run.out)["rounds"] + 5
    tables |= {"rounds": rounds}

    done = run_on_hosts(two_hosts, tables, "--resume", hosts="host-a")

    assert done.returncode == 0, done.stderr
    assert "without the devices'" not in done.stderr
    assert summary_in(run.out)["model_sha256"] == simulated_digest(two_hosts, tables)
    assert (run.out / "logs/host-a.log").read_text().count("starting host-a") == 2

    moved = run_on_hosts(two_hosts, tables | {"rounds": rounds + 1}, "--resume", hosts="host-b")

    assert "without the devices' state" in moved.stderr


def test_resumes_although_an_audit_has_banned_a_device_and_a_host_is_gone(bed: Bed) -> None:
    devices = {"count": 9, "byzantine": [8], "tolerate": 3, "deadline_s": SAFE_DEADLINE_S}
    tables = SIX_DEVICES | {"devices": devices | {"quorum": 5}, "audit": {"per_round": 9}}
    del tables["aggregator"]
    first = run_on_hosts(bed, tables)
    assert "device 8 banned" in first.stdout, first.stdout + first.stderr
    bed["host-b"].stop_sshd()

    resumed = run_on_hosts(bed, tables | {"rounds": 11}, "--resume")

    assert resumed.returncode == 0, resumed.stderr
    summary = summary_in(bed.laptop.home / "out")
    codes = [notice["code"] for notice in summary["notices"]]
    assert "host-lost" in codes
    assert "host-process-failed" not in codes
    assert read_rounds(bed.laptop.home / "out")[-1]["missing"][:3] == [3, 4, 5]


def test_a_second_seed_reuses_the_samples_on_the_hosts(one_host: Bed) -> None:
    images = np.random.default_rng(0).integers(256, size=(600, 28, 28), dtype=np.uint8)
    labels = np.arange(600) % 2
    file = one_host.laptop.home / "images.npz"
    np.savez(file, x_train=images, y_train=labels, x_test=images // 2, y_test=labels)
    tables = SIX_DEVICES | {
        "problem": {"kind": "softmax-regression", "data": file.name},
        "coding": {"load": 2, "tasks": "rotating"},
        "step": {"learning_rate": 0.001},
    }

    for seed in (1, 2):
        done = run_on_hosts(one_host, tables | {"seed": seed}, "--overwrite")
        assert done.returncode == 0, done.stderr

    summary = summary_in(one_host.laptop.home / "out")
    # Random pixels do not compress, so a single download would exceed this limit.
    assert purpose_bytes(summary, "setup")["down"]["tcp"] < images.nbytes
