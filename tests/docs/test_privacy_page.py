"""The commands, the plug-in and the numbers of the pages on privacy."""

import math
from pathlib import Path
from statistics import NormalDist

import pytest
from support.cluster import free_address, summary_in
from support.document_text import code_blocks, read_page
from support.example_copies import EXAMPLES
from support.page_hosts import complete, follow, make_hosts
from support.parity import run_simulated
from support.privacy_trials import private_tables, write_records

from comlad.experiment import read_experiment
from comlad.rounds.privacy import epsilon_of, mu_of
from comlad_server.setup import prepare

PAGE = read_page("docs/guides/differential-privacy.md")


@pytest.mark.long
def test_the_steps_give_a_simulated_and_a_protected_model(tmp_path: Path) -> None:
    make_hosts(tmp_path, ["home"], PAGE)
    (tmp_path / "home/experiment.toml").rename(tmp_path / "home/private.toml")
    script = "".join(code_blocks(PAGE, "sh")).removeprefix("cd examples/hospitals\n")

    with follow(tmp_path, "home", script, int(free_address().split(":")[1])) as steps:
        assert "against the server" in complete(steps)

    simulated, protected = (summary_in(tmp_path / "home/out" / x) for x in ("private", "protected"))
    assert simulated["model_sha256"] != protected["model_sha256"]
    assert simulated["accuracy"] > 0.8


def test_the_plugin_trains(tmp_path: Path) -> None:
    data = write_records(tmp_path).format(device=0)
    tables = private_tables("privacy={epsilon=50,clip=40}")
    kind = f"{EXAMPLES}/plugins/center.py:Center"
    tables["problem"] = {
        "kind": kind,
        "data": data,
        "standardize": False,
    }

    loss = run_simulated(prepare(read_experiment(tables, tmp_path)), tmp_path / "out")["loss"]

    assert loss["final"] < 0.9 * loss["initial"]


def test_has_the_numbers_of_the_accountant() -> None:
    normal = NormalDist()
    rates = [normal.cdf(normal.inv_cdf(0.05) + mu_of(epsilon, 1e-5)) for epsilon in (1, 2, 4, 8)]

    row = " | ".join(str(math.ceil(100 * rate)) for rate in rates)
    assert row in PAGE
    doubled = (epsilon_of(2 * mu_of(epsilon, 1e-5), 1e-5) for epsilon in (1, 2, 4, 8))
    assert " | ".join(f"{epsilon:.1f}" for epsilon in doubled) in PAGE
    assert f"σ = {100**0.5 / mu_of(8, 1e-5):.1f}." in PAGE
    assert f"ε = {epsilon_of(2**0.5 * mu_of(8, 1e-5), 1e-5):.1f}." in PAGE
