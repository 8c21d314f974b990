"""A custom aggregator or pre-aggregator takes the blockwise path if it declares that it can."""

from pathlib import Path
from typing import Any

import pytest
from support.parity import compare_engines, run_simulated
from support.samples import small, with_dense_aggregator
from support.simulated_rounds import simulate
from support.spies import WIDTHS

from comlad.errors import ConfigError
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.stages.aggregator import RoundAggregator

pytestmark = pytest.mark.central

PLUGINS = '''
from dataclasses import dataclass

import numpy as np

from support.spies import WIDTHS
from comlad.algorithms.aggregation import AggregatorCapabilities, PreAggregatorCapabilities, norms


@dataclass(frozen=True)
class Midrange:
    """The mean of the extreme values that remain after trimming f at each end."""

    capabilities = AggregatorCapabilities(blockwise=True)

    def shortfall(self, n, f):
        return None if n > 2 * f else "needs an honest majority"

    def __call__(self, vectors, context):
        WIDTHS.append(vectors.shape[1])
        assert context.devices is None or len(context.devices) == len(vectors)
        ordered = np.sort(vectors, axis=0).astype(np.float64)
        return (ordered[context.f] + ordered[-1 - context.f]) / 2


@dataclass(frozen=True)
class Normalization:
    capabilities = PreAggregatorCapabilities(blockwise=True)

    def shortfall(self, n, f):
        return None

    def output_counts(self, n, f):
        return n, f

    def __call__(self, vectors, context):
        return self.column_transform(vectors, context)(vectors)

    def column_transform(self, vectors, context):
        # Unlike a sum, a maximum is the same in any order, so the models must be bit-identical.
        width = vectors.shape[1]
        blocks = (vectors[:, start : start + 2**14] for start in range(0, width, 2**14))
        factors = 1 / np.max([abs(block).max(axis=1) for block in blocks], axis=0)[:, None]
        return lambda block: block * factors.astype(block.dtype)


class Undeclared(Midrange):
    pass


class Shortest(Midrange):
    capabilities = AggregatorCapabilities(blockwise=True)

    def __call__(self, vectors, context):
        return vectors[norms(vectors).argmin()]


class ClipsLargeNorms(Midrange):
    capabilities = AggregatorCapabilities(blockwise=True)

    def __call__(self, vectors, context):
        return np.minimum(1, 100 / norms(vectors)) @ vectors / len(vectors)


class DropsSmallNorms(Midrange):
    capabilities = AggregatorCapabilities(blockwise=True)

    def __call__(self, vectors, context):
        return (norms(vectors) > 1e-3) @ vectors / len(vectors)


class Drawing(Midrange):
    capabilities = AggregatorCapabilities(blockwise=True)

    def __call__(self, vectors, context):
        return context.rng.choice(vectors)


class PerBlock(Normalization):
    capabilities = PreAggregatorCapabilities(blockwise=True)

    def column_transform(self, vectors, context):
        return lambda block: block / norms(block)[:, None]

    def __call__(self, vectors, context):
        return vectors / norms(vectors)[:, None]


class NeedsArray(PerBlock):
    capabilities = PreAggregatorCapabilities(blockwise=True)

    def column_transform(self, vectors, context):
        largest = vectors.max()
        return lambda block: block / largest

    def __call__(self, vectors, context):
        return vectors / vectors.max()
'''
DIMENSION = 2**18  # the smallest model that is aggregated in blocks


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "blockwise_rules.py"
    path.write_text(PLUGINS)
    return path


def experiment(file: Path, rule: str, before: str | None = None) -> PreparedRun:
    """A run of a large model. Capitalized names are classes in the file."""

    def table(name: str) -> dict[str, Any]:
        return {"kind": f"{file}:{name}" if name[0].isupper() else name}

    aggregator = table(rule) | {"before": [table(before)] if before else []}
    problem = {"kind": "quadratic", "dimension": DIMENSION}
    return small("rounds=2", problem=problem, compressor=None, aggregator=aggregator)


@pytest.mark.long
@pytest.mark.parametrize("before", [None, "Normalization"])
def test_both_engines_aggregate_in_blocks_and_give_the_dense_model(
    before: str | None, file: Path, tmp_path: Path
) -> None:
    prepared = experiment(file, "Midrange", before)
    WIDTHS.clear()  # of the trial before the run

    in_blocks = compare_engines(prepared, tmp_path, per_process=5)

    assert sum(WIDTHS) == 4 * DIMENSION  # two rounds in each engine
    assert max(WIDTHS) < DIMENSION
    dense = run_simulated(with_dense_aggregator(prepared), tmp_path / "dense")
    assert max(WIDTHS) == DIMENSION
    assert in_blocks["model_sha256"] == dense["model_sha256"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "before"), [("Midrange", "bucketing"), ("median", "Normalization")]
)
def test_combines_custom_and_built_in_components(rule: str, before: str, file: Path) -> None:
    def models(prepared: PreparedRun) -> list[bytes]:
        return [state.model.tobytes() for state, _ in simulate(prepared)]

    prepared = experiment(file, rule, before)

    assert models(prepared) == models(with_dense_aggregator(prepared))


def test_a_subclass_must_declare_blockwise_again(file: Path) -> None:
    assert type(experiment(file, "Midrange").method.aggregator) is not RoundAggregator
    assert type(experiment(file, "Undeclared").method.aggregator) is RoundAggregator


@pytest.mark.parametrize(
    ("rule", "before"),
    [
        ("Shortest", None),
        ("ClipsLargeNorms", None),
        ("DropsSmallNorms", None),
        ("Drawing", None),
        ("mean", "PerBlock"),
        ("mean", "NeedsArray"),
    ],
)
def test_refuses_a_false_declaration_before_the_run(
    rule: str, before: str | None, file: Path
) -> None:
    with pytest.raises(ConfigError, match="remove blockwise"):
        experiment(file, rule, before)


@pytest.mark.parametrize(
    ("arguments", "fact"),
    [
        ("blokwise=True", "blokwise"),
        ("blockwise='yes'", "True or False"),
        ("blockwise=True, uses_previous=True", "remove blockwise"),
        ("reduces_columns=True", "column_reducer"),
    ],
)
def test_refuses_a_malformed_declaration_before_the_run(
    arguments: str, fact: str, file: Path
) -> None:
    file.write_text(PLUGINS.replace("blockwise=True", arguments, 1))

    with pytest.raises(ConfigError, match=fact):
        experiment(file, "Midrange")


@pytest.mark.parametrize(
    ("declaration", "fix"),
    [
        ("uses_previous = True", "declare it as"),
        ("capability = AggregatorCapabilities()", "rename it"),
        ("def __post_init__(self): vars(self)['uses_previous'] = True", "a property"),
    ],
)
def test_an_experiment_shows_the_fix_for_a_misplaced_declaration(
    declaration: str, fix: str, file: Path
) -> None:
    original = "capabilities = AggregatorCapabilities(blockwise=True)"
    file.write_text(PLUGINS.replace(original, declaration, 1))

    with pytest.raises(ConfigError, match=fix):
        experiment(file, "Midrange")
