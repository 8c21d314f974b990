"""docs/guides/schedulers.md in the cluster that kubectl uses.

KUBERNETES_LOAD is the command that copies an image from Docker into that cluster. Without it no
cluster is touched.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.cluster import summary_in
from support.document_text import code_blocks
from support.paths import ROOT

pytestmark = [
    pytest.mark.kubernetes,
    pytest.mark.docker,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(
        not os.environ.get("KUBERNETES_LOAD"),
        reason="NOT TESTED: Kubernetes. Needs a cluster and KUBERNETES_LOAD",
    ),
]

PAGE = (ROOT / "docs/guides/schedulers.md").read_text("utf-8")
BUILD, RUN, RESULTS, CORRECT, OWN_DATA, SCRIPT = code_blocks(PAGE, "sh")
ANOTHER = """\
kubectl delete -k kubernetes
comlad kubernetes --devices 4 --byzantine 1 --set attack.kind=alie
sh kubernetes/secrets.sh keys | kubectl apply --server-side -f -
kubectl apply --server-side -k kubernetes
"""
ESTIMATOR = """\
from dataclasses import dataclass
from comlad.algorithms.estimators import Plain

@dataclass(frozen=True)
class Mine(Plain): ...
"""
# Each device moves the model toward the mean of its own samples.
TRAINING_SCRIPT = """\
import os
import numpy as np
import comlad

device = int(os.environ["COMLAD_DEVICE"])
samples = np.arange(40.0).reshape(20, 2)[device :: int(os.environ["COMLAD_DEVICE_COUNT"])] ** 2
model = {"mean": np.zeros(2)}
with comlad.join(model) as run:
    assert run.device == device
    for round in run:
        model["mean"] += (samples.mean(axis=0) - model["mean"]) / 2
        round.send(samples=len(samples))
"""
SCRIPT_EXPERIMENT = """\
rounds = 5
preset = "fedavg"
devices = { count = 5, byzantine = [1], command = ["python", "train.py"] }
problem = { kind = "script" }
aggregator = { kind = "trimmed-mean" }
attack = { kind = "sign-flip" }
"""


def run(script: str, directory: Path) -> str:
    """Run a script from the documentation with this test's image and namespaces."""
    script = script.replace(
        "comlad kubernetes", "comlad kubernetes --image comlad:test --namespace comlad"
    )
    script = re.sub(
        r"(-n|namespace) (comlad|sites|script|shards)\b", rf"\1 \2-test-{os.getpid()}", script
    )
    # The scheduler may take five minutes to return to a pod whose volume was not yet bound.
    script = script.replace("--timeout=1h", "--timeout=7m")
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=directory,
        env=os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{script}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The working directory of all tests, whose runs are concurrent."""
    options = "comlad:test --network host --build-arg PYTHON_IMAGE --build-arg PIP_INDEX_URL"
    options += " --build-arg PIP_EXTRA_INDEX_URL --build-arg PIP_TRUSTED_HOST"
    run(f"{re.sub(r'comlad:[0-9.]+', options, BUILD)}$KUBERNETES_LOAD comlad:test", ROOT)
    yield tmp_path_factory.mktemp("kubernetes")
    for name in ("comlad", "sites", "script", "shards"):
        run(f"kubectl delete namespace {name} --ignore-not-found --wait=false", ROOT)


def results(directory: Path, namespace: str = "comlad") -> dict[str, Any]:
    """Wait until all Jobs are complete, and return the run's summary."""
    # Collect the logs now, because the cluster is deleted after a failure.
    logs = "kubectl -n comlad logs --tail 2 --prefix -l app.kubernetes.io/name=comlad >&2"
    state = "kubectl -n comlad events --types Warning | tail; kubectl -n comlad get pods,pvc"
    script = f"trap 'set +e; {logs}; {state}; exit 1' ERR\nrm -rf out\n{RESULTS}"
    run(script.replace("-n comlad", f"-n {namespace}"), directory)
    return summary_in(directory / "out")


def test_a_run_is_corrected_outlasts_its_pods_and_is_replaced(directory: Path) -> None:
    def kubectl(words: str) -> str:
        return run(f"kubectl -n comlad {words}", directory)

    # Only the server can detect this mistake, because it has the data.
    mistaken = RUN.replace("--byzantine 2", "--byzantine 2 --set compressor.keep=9999")
    run(mistaken.replace("--devices 10", "--devices 5"), directory)
    kubectl("wait --for=jsonpath={.status.replicas}=1 statefulset/comlad-server")
    crashed = "{.status.containerStatuses[0].lastState.terminated.exitCode}=2"
    kubectl(f"wait --timeout=5m --for='jsonpath={crashed}' pod/comlad-server-0")
    run(CORRECT.replace("--devices 10", "--devices 5"), directory)
    first = results(directory)
    log = [json.loads(line) for line in kubectl("logs comlad-server-0").splitlines()]

    # The guide's corrected command sets rounds=400.
    assert (first["rounds"], first["transport"]) == (400, "mtls")
    assert "finished" in [line.get("event") for line in log]
    assert "the same model" in kubectl("exec comlad-server-0 -- comlad report /out/run --replay")

    # The server starts again after the end, and so do devices.
    kubectl("delete pod/comlad-server-0 job/comlad-byzantine")
    kubectl("apply --server-side -k kubernetes")

    assert results(directory)["model_sha256"] == first["model_sha256"]
    assert kubectl("logs comlad-server-0").count('"event": "told"') == 2
    kubectl("exec comlad-server-0 -- comlad watch 127.0.0.1:5757 --keys /keys/watcher --once")

    run(ANOTHER, directory)
    second = results(directory)

    # This command keeps the 300 rounds of the built-in example.
    assert (second["rounds"], second["experiment"]["attack"]["kind"]) == (300, "alie")


def test_devices_get_python_files_and_their_own_data(directory: Path) -> None:
    example = shutil.copytree(ROOT / "examples" / "hospitals", directory / "hospitals")
    file = example / "experiment.toml"
    file.write_text('estimator = { kind = "./mine.py:Mine" }\n' + file.read_text("utf-8"))
    (example / "mine.py").write_text(ESTIMATOR)
    # kind's storage supports only this access mode.
    one_node = "sed s/ReadWriteMany/ReadWriteOnce/ sites/data.yaml | kubectl apply -f -"

    run(OWN_DATA.replace("kubectl apply -f sites/data.yaml", one_node), example)

    assert results(example, "sites")["sites"]["metrics"]["accuracy"] > 0.95
    assert not run("kubectl -n sites exec comlad-server-0 -- sh -c 'ls /data || true'", example)


def test_pods_run_a_training_script_and_a_filter(directory: Path) -> None:
    example = shutil.copytree(ROOT / "examples" / "scikit-learn", directory / "example")
    program = (ROOT / "tests/support/scripts/filter_program.py").read_text("utf-8")
    (example / "attacker").write_text(f"#!/usr/bin/env python3\n{program}")
    (example / "attacker").chmod(0o755)
    file = example / "experiment.toml"
    attack = '"filter", command = ["./attacker", "flip"], timeout_s = 60'
    file.write_text(file.read_text("utf-8").replace('"sign-flip"', attack))

    run(SCRIPT, example)

    summary = results(example, "script")
    # Each server reserves half a CPU, so a node with two cores has no room for a fourth one.
    run("kubectl delete -k kubernetes", example)

    assert summary["experiment"]["attack"]["kind"] == "filter"
    assert summary["sites"]["metrics"]["accuracy"] > 0.9


def test_a_script_that_picks_its_data_trains_the_model_of_a_local_run(directory: Path) -> None:
    site = directory / "shards"
    site.mkdir()
    (site / "train.py").write_text(TRAINING_SCRIPT)
    (site / "experiment.toml").write_text(SCRIPT_EXPERIMENT)

    run(SCRIPT.replace("--namespace script", "--namespace shards --limit device=300Mi"), site)
    run("comlad run experiment.toml --out local", site)

    assert results(site, "shards")["model_sha256"] == summary_in(site / "local")["model_sha256"]


def test_the_keys_of_a_thousand_devices_are_accepted(directory: Path, tmp_path: Path) -> None:
    script = RUN.replace("--devices 10", "--devices 1000").replace("--byzantine 2", "")

    output = run(script.rpartition("kubectl apply --server-side -k")[0], tmp_path)

    assert "secret/comlad-devices serverside-applied" in output
