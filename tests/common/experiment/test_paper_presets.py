"""The presets of the two papers, and the line about an overridden preset."""

from typing import Any

import pytest
from support.overrides import with_assignments

import comlad
from comlad.experiment.descriptions import describe_surprises
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment, write_experiment

TASK: dict[str, Any] = {
    "rounds": 100,
    "devices": {"count": 10, "byzantine": 3},
    "problem": {"kind": "softmax-regression"},
    "attack": {"kind": "sign-flip"},
}
COM_LAD = {
    "coding": {"load": 3, "tasks": "redrawn"},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "step": {"learning_rate": 0.5},
    "downlink": {"dtype": "float32"},
}


def experiment_with(settings: str) -> Experiment:
    return read_experiment(with_assignments(TASK, settings.split()))


def test_com_lad_has_the_settings_of_the_published_runs() -> None:
    assert experiment_with("preset=com-lad") == read_experiment(TASK | COM_LAD)


def test_lad_has_the_same_settings_without_compression() -> None:
    tables = TASK | COM_LAD | {"compressor": {"kind": "identity"}}

    assert experiment_with("preset=lad") == read_experiment(tables)


@pytest.mark.parametrize(
    ("settings", "tasks"),
    [
        ("", "redrawn"),
        ("problem.kind=script", "fixed"),
        ("problem.data=sites.csv problem.owner=site", "fixed"),
        ("problem.weights=samples", "fixed"),
    ],
)
def test_byz_dm21_never_moves_data_that_belongs_to_a_device(settings: str, tasks: str) -> None:
    tables = write_experiment(experiment_with(f"preset=byz-dm21 {settings}"))

    assert (tables["estimator"]["kind"], tables["coding"]["tasks"]) == ("byz-dm21", tasks)


@pytest.mark.parametrize("preset", ["com-lad", "byz-dm21"])
@pytest.mark.parametrize("data", ["diabetes", "wine", "breast-cancer"])
def test_the_default_rate_is_stable_in_a_regression(preset: str, data: str) -> None:
    problem = {"kind": "ridge-regression", "data": data}

    run = comlad.run(TASK | {"rounds": 25, "preset": preset, "problem": problem}, progress=False)

    assert run.metrics["r2"] > 0  # better than predicting the mean


@pytest.mark.parametrize(
    ("settings", "tables"),
    [
        ("preset=com-lad", []),
        ("preset=com-lad compressor.keep=0.3 downlink.dtype=float32", []),  # the preset's values
        ("preset=com-lad step.learning_rate=1", []),
        ("preset=com-lad compressor.keep=0.1", ["compressor"]),
        ("preset=com-lad aggregator.kind=trimmed-mean", ["aggregator"]),  # this drops NNM
        ("preset=com-lad estimator.kind=momentum", ["estimator"]),  # the preset has none
        ("preset=byz-dm21 estimator.kind=ef21", ["estimator"]),
        ("preset=low-bandwidth downlink.dtype=float32", ["downlink"]),
        ("preset=diloco preset.bits=4 problem.kind=script downlink.bits=32", ["downlink"]),
    ],
)
def test_finds_the_tables_that_override_the_preset(settings: str, tables: list[str]) -> None:
    assert experiment_with(settings).overridden_tables == tables


def test_even_a_quiet_run_says_that_its_preset_is_overridden(
    capsys: pytest.CaptureFixture[str],
) -> None:
    tables = TASK | COM_LAD | {"preset": "low-bandwidth", "rounds": 5}

    comlad.run(tables, progress=False)

    (line,) = describe_surprises(read_experiment(tables))
    assert line.endswith("[coding], [compressor], [aggregator], [downlink]")
    assert line in capsys.readouterr().err
