"""Five sites are set up once, and then run several experiments while processes are killed."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Any

import numpy as np
import psutil
import pytest
import tomli_w
from support.cluster import LONG_PATIENCE_S, free_address, run_comlad, summary_in, wait_until
from support.scripts import federation_script

import comlad
from comlad.config.toml import read_toml
from comlad.system.files import write_file
from comlad.system.programs import process_environment
from comlad_deploy.local import module_command

pytestmark = [pytest.mark.integration, pytest.mark.long]

SCRIPT = ["python", federation_script.__file__]
ROUNDS = 12
ATTACKER = 4
VARIANT_RATE = 0.04
# Other seeds kill other processes at other moments.
SEED = int(os.environ.get("COMLAD_KILL_SEED", "0"))

EXPERIMENT: dict[str, Any] = {
    "name": "experiment",
    "rounds": ROUNDS,
    "preset": "fedavg",
    "devices": {"count": 5, "tolerate": 1, "quorum": 5, "too_few": "wait"},
    "problem": {"kind": "script", "initial": "../initial.safetensors"},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "script": {"learning_rate": 0.02},
}


class Supervisor:
    """Runs a command, and starts it again until it exits with status 0."""

    def __init__(self, command: list[str], directory: Path, log: Path) -> None:
        self._command = command
        self._directory = directory
        self._log = log
        self._lock = Lock()
        self._is_stopped = False
        self.has_succeeded = Event()
        self._process = self._start()
        self._thread = Thread(target=self._supervise)
        self._thread.start()

    def _start(self) -> subprocess.Popen[bytes]:
        environment = process_environment() | {"XDG_STATE_HOME": str(self._directory / "state")}
        environment["PATH"] = os.pathsep.join([os.path.dirname(self._command[0]), os.defpath])
        with self._log.open("ab") as log:
            return subprocess.Popen(
                self._command,
                cwd=self._directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _supervise(self) -> None:
        while self._process.wait() != 0:
            with self._lock:
                if self._is_stopped:
                    return
                self._process = self._start()
        self.has_succeeded.set()

    def kill(self, *, only_last_child: bool = False) -> None:
        """Send SIGKILL to the process and its descendants, or only to the newest descendant."""
        with self._lock, suppress(psutil.NoSuchProcess):
            root = psutil.Process(self._process.pid)
            victims = [root, *root.children(recursive=True)]
            if only_last_child:
                victims = [max(victims, key=lambda process: process.create_time())]
            for victim in victims:
                with suppress(psutil.NoSuchProcess):
                    victim.send_signal(signal.SIGKILL)

    def stop(self) -> None:
        with self._lock:
            self._is_stopped = True
        self.kill()
        self._thread.join()


@contextmanager
def supervised(command: list[str], directory: Path, name: str) -> Iterator[Supervisor]:
    log = directory / f"{name}.log"
    supervisor = Supervisor(command, directory, log)
    try:
        yield supervisor
    finally:
        supervisor.stop()
        print(f"=== {name}\n{log.read_text()[-6000:]}")  # shown if the test fails


class Federation:
    """The supervised sites, and the operator's commands."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self._rng = np.random.default_rng(SEED)
        address = free_address()
        assert run_comlad("keys", directory / "keys", "--devices", 5).returncode == 0
        self._server_options = ["--listen", address, "--keys", "keys"]

        self._sites = []
        for device in range(5):
            if device == ATTACKER:
                command = module_command("comlad_device.byzantine", "--attack=sign-flip")
            else:
                command = module_command("comlad_device")
            command += [f"--server={address}", "--keys=keys", f"--device={device}"]
            command += ["--log-level=info", "--keep-running", "--", *SCRIPT]
            site = supervised(command, directory, f"site-{device}")
            self._sites.append(stack.enter_context(site))

    def serve(self, name: str, *options: str) -> Any:
        command = module_command("comlad_server", "--log-level=info", *self._server_options)
        command += ["--experiment=experiment.toml", f"--out={name}", "--resume", *options]
        return supervised(command, self.directory, name)

    def hold(self, name: str, round: int) -> None:
        """Keep a run from closing this round and later ones."""
        write_file(self.directory / f"{name}.gate", str(round))

    def disturb(self, name: str, server: Supervisor) -> None:
        """Kill the server and two honest sites during a run, which is held at round 0."""
        victims = self._rng.permutation(np.array([server, *self._sites[:2]]))
        moments = np.sort(self._rng.choice(np.arange(1, ROUNDS), len(victims), replace=False))
        for victim, moment in zip(victims, moments.tolist(), strict=True):
            self.hold(name, min(moment + 2, ROUNDS - 1))
            self._wait_for_round(name, moment)
            time.sleep(self._rng.uniform(0, 0.02))  # a random point within the next rounds
            victim.kill(only_last_child=self._rng.random() < 0.3)
        self.hold(name, ROUNDS)

    def _wait_for_round(self, name: str, round: int) -> None:
        def has_closed() -> bool:
            with suppress(FileNotFoundError):
                return (self.results(name) / "rounds.jsonl").read_text().count("\n") >= round
            return False

        wait_until(has_closed, f"round {round} of {name}", LONG_PATIENCE_S)

    def results(self, name: str) -> Path:
        """The output directory of a run; raises FileNotFoundError if it has not started."""
        for file in self.directory.glob("**/experiment.toml"):
            if file.parent != self.directory and read_toml(file).get("name") == name:
                return file.parent
        raise FileNotFoundError(name)


def undisturbed(directory: Path, name: str, **changes: Any) -> dict[str, Any]:
    """Run the experiment in one process, and return its summary."""
    devices = {"byzantine": [ATTACKER], "command": SCRIPT} | EXPERIMENT["devices"]
    tables = EXPERIMENT | {"name": name, "devices": devices, "attack": {"kind": "sign-flip"}}
    (directory / "experiment.toml").write_text(tomli_w.dumps(tables | changes))

    done = run_comlad(
        "run", "experiment.toml", "--engine=inprocess", f"--out={name}", cwd=directory
    )
    assert done.returncode == 0, done.stderr
    return summary_in(directory / name)


def assert_same_run(sites: Federation, reference: Path, name: str, **changes: Any) -> None:
    """Compare the global model, the sites' metrics and their private heads."""
    expected = undisturbed(reference, name, **changes)
    summary = summary_in(sites.results(name))
    assert summary["transport"] == "mtls"
    assert summary["model_sha256"] == expected["model_sha256"]
    assert summary["sites"]["metrics"] == expected["sites"]["metrics"]
    assert not summary.get("lost_states")

    for device in range(5):
        file = f"{name}-{device}.npz"
        with np.load(sites.directory / file) as saved, np.load(reference / file) as wanted:
            assert saved["head.bias"] == wanted["head.bias"]


def test_kills_change_no_model_of_an_experiment_its_variant_and_an_evaluation(
    tmp_path: Path,
) -> None:
    directory = tmp_path / "federation"
    reference = tmp_path / "reference"
    directory.mkdir()
    reference.mkdir()
    model = federation_script.new_model()
    comlad.save_initial(model, tmp_path / "initial.safetensors", keep_local=federation_script.LOCAL)
    (directory / "experiment.toml").write_text(tomli_w.dumps(EXPERIMENT))

    with ExitStack() as stack:
        sites = Federation(directory, stack)
        for name in ("experiment", "variant"):
            sites.hold(name, 0)

        with sites.serve("experiment", "--checkpoint-every=3") as server:
            sites.disturb("experiment", server)
            wait_until(server.has_succeeded.is_set, "the end of the experiment")

        variant = ["--set=name=variant", f"--set=script.learning_rate={VARIANT_RATE}"]
        with sites.serve("variant", *variant) as server:
            sites.disturb("variant", server)
            wait_until(server.has_succeeded.is_set, "the end of the variant")

        evaluation = ["--set=name=evaluation", "--set=rounds=0", "--start-from=experiment"]
        with sites.serve("evaluation", *evaluation) as server:
            wait_until(server.has_succeeded.is_set, "the end of the evaluation")
        wait_until(lambda: len(list(directory.glob("evaluation-*.npz"))) == 5, "the scripts")

    assert_same_run(sites, reference, "experiment")
    assert_same_run(sites, reference, "variant", script={"learning_rate": VARIANT_RATE})
    assert_same_run(sites, reference, "evaluation", rounds=0, start_from="experiment")

    models = {summary_in(directory / name)["model_sha256"] for name in ("experiment", "variant")}
    assert len(models) == 2
    assert summary_in(directory / "experiment")["resumed"]
    assert summary_in(directory / "evaluation")["bytes"]["up"]["payload"] == 0
