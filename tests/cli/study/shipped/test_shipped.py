"""The experiments, tables and claims of the built-in and documented studies, without training."""

from pathlib import Path

import numpy as np
import pytest
from support.long_cases import long_except
from support.paths import ROOT
from support.study_samples import figures

import comlad_cli.study.shipped
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.study.cells import Cells
from comlad_cli.study.claims import judge
from comlad_cli.study.file import Study, read_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.run_result import RunResult
from comlad_cli.study.tuning import Choices

BUILT_IN = sorted(Path(comlad_cli.study.shipped.__file__).parent.glob("*.toml"))
DOCUMENTED = [
    path for path in sorted((ROOT / "studies").rglob("*.toml")) if "runs" not in path.parts
]

# These are base experiments, not studies.
NO_STUDIES = {
    "audits-experiment",
    "load-experiment",
    "stragglers-experiment",
}
NO_STUDIES |= {"backdoors-setting", "digits-adam", "digits-dense", "fashion-dense"}
STUDIES = {path.stem: path for path in BUILT_IN + DOCUMENTED if path.stem not in NO_STUDIES}


def random_result(rng: np.random.Generator, rounds: int, initial_loss: float) -> RunResult:
    """A run with random but decreasing metrics, so that claims can fit lines to them."""
    count = 101
    names = ("loss", "accuracy", "gradient_norm", "estimate_error", "attack_success_rate")
    falling = np.geomspace(1, 1e-4, count)
    layers = {layer: 1000 * rounds for layer in ("payload", "message", "tcp", "link")}
    per_round = figures(payload=100, message=100, tcp=100, link=100)
    metrics = {name: (falling * rng.uniform(0.5, 1, count)).tolist() for name in names}
    metrics["loss"][0] = initial_loss
    return RunResult(
        rounds=np.linspace(0, rounds, count).astype(int).tolist(),
        metrics=metrics,
        uplink=np.linspace(0, 1000 * rounds, count).astype(int).tolist(),
        seconds=np.linspace(0, rounds, count).tolist(),
        traffic=np.linspace(0, 2000 * rounds, count).astype(int).tolist(),
        bytes={"up": layers, "down": layers},
        round_bytes={"up": per_round, "down": per_round},
        members=10,
        bits=(64.0, 64.0),
    )


def random_results(study: Study) -> StudyResults:
    rng = np.random.default_rng(0)
    runs = {}
    for position, variant in enumerate(study.variants(), start=1):
        labels = tuple(variant.labels.values())
        rounds = variant.tables["rounds"]
        # Some claims divide by a method's lead, so later methods must reduce the loss more, and the
        # run without an attack most.
        initial_loss = 1e6 if labels == ("no attack",) else float(position)
        runs[labels] = [random_result(rng, rounds, initial_loss) for _ in study.seeds]
    return StudyResults(study, runs)


@pytest.mark.parametrize(
    "name", long_except(STUDIES, "demo", "bandwidth", "fig4", "fig5", "fig6", "dm21")
)
def test_every_variant_is_an_experiment_that_chooses_its_defense(name: str) -> None:
    """A baseline that relied on the default aggregator would not be undefended."""
    study = read_study(STUDIES[name])

    for variant in study.variants():
        experiment = read_experiment(variant.tables)
        assert not experiment.has_default_defense, variant


@pytest.mark.long
@pytest.mark.parametrize("name", STUDIES)
def test_tables_and_claims_find_their_labels(name: str) -> None:
    study = read_study(STUDIES[name])
    if study.tune is not None:
        study = study.with_choice(Choices(random_results(study.tuning())).labels())

    results = random_results(study)

    for options in study.tables:
        assert Cells(results, options).table
    verdicts = judge(results)
    assert bool(verdicts) is (study.claims is not None)
    assert len({verdict.text for verdict in verdicts}) == len(verdicts)
    assert all(np.isfinite(c.mean) for verdict in verdicts for c in verdict.comparisons)


@pytest.mark.parametrize(("name", "byzantine", "step"), [("fig4", 20, 1e-6), ("fig6", 30, 3e-7)])
def test_figures_have_the_parameters_of_the_paper(name: str, byzantine: int, step: float) -> None:
    for variant in read_study(STUDIES[name]).variants():
        experiment = read_experiment(variant.tables)

        expected = 0 if variant.labels["method"] == "no attack" else byzantine
        assert (experiment.devices.count, experiment.devices.byzantine) == (100, expected)
        factor = {"paper's step": 1, "large step": 1000}[variant.labels["step"]]
        assert variant.tables["step"] == {"learning_rate": pytest.approx(factor * step)}
        assert variant.tables["problem"]["heterogeneity"] == 0.3
