"""The pods have fixed limits, unless the user sets them."""

from pathlib import Path

import pytest
import yaml
from support.expected_errors import raises
from support.paths import ROOT

from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.kubernetes import Deployment, write_manifests
from comlad_deploy.pod_limits import pod_limits

GUIDE = ROOT / "docs/guides/schedulers.md"


def quadratic(attackers: int = 1) -> Experiment:
    tables = {
        "rounds": 2,
        "devices": {"count": 5, "byzantine": attackers},
        "problem": {"kind": "quadratic", "dimension": 10},
        "attack": {"kind": "sign-flip"},
        "step": {"learning_rate": 0.1},
    }
    return read_experiment(tables)


def test_the_guide_has_the_defaults() -> None:
    rows = GUIDE.read_text("utf-8").splitlines()

    for name, size in pod_limits(quadratic(attackers=0), []).items():
        (row,) = [row for row in rows if row.startswith(f"| `{name}` |")]
        assert row.endswith(f"| {size.request} | {size.limit} |")


def test_the_manifests_and_the_output_have_the_chosen_limits(tmp_path: Path) -> None:
    deployment = Deployment(quadratic(), limits=["device=1.5Gi", "server=3Gi", "results=20Gi"])

    output = write_manifests(deployment, tmp_path)

    _, server, volume = yaml.safe_load_all((tmp_path / "server.yaml").read_text())
    jobs = yaml.safe_load_all((tmp_path / "devices.yaml").read_text())
    pods = [thing["spec"]["template"]["spec"] for thing in (server, *jobs)]
    for kind in ("requests", "limits"):
        sizes = [pod["containers"][0]["resources"][kind]["memory"] for pod in pods]
        assert sizes == ["3Gi", "1.5Gi", "1.5Gi"]  # the attackers follow the honest devices
    assert volume["spec"]["resources"]["requests"]["storage"] == "20Gi"
    assert "server=3Gi, device=1.5Gi, byzantine=1.5Gi, results=20Gi" in output


def test_attackers_can_have_their_own_limit() -> None:
    sizes = pod_limits(quadratic(), ["byzantine=5Gi", "device=1Gi"])

    assert (sizes["byzantine"].limit, sizes["device"].limit) == ("5Gi", "1Gi")


@pytest.mark.parametrize("text", ["2Gi", "device=512m", "device=0Gi", "device=2", "device=-1Gi"])
def test_refuses_an_invalid_quantity(text: str) -> None:
    with raises("invalid-value", "--limit"):
        pod_limits(quadratic(), [text])


def test_refuses_a_limit_for_pods_that_do_not_exist() -> None:
    with raises("conflict", "--limit"):
        pod_limits(quadratic(attackers=0), ["byzantine=1Gi"])
