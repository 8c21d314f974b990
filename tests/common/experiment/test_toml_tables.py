import tomllib
from pathlib import Path, PurePath
from typing import Any

import pytest
import tomli_w
from hypothesis import given, settings
from hypothesis import strategies as st
from support.expected_errors import raises
from support.samples import repeatable, tables, texts
from support.systems import native

from comlad.algorithms.aggregation import Aggregation, Mean, NearestNeighborMixing, TrimmedMean
from comlad.algorithms.attacks._faults import Zero
from comlad.algorithms.attacks._reversed import SignFlip
from comlad.algorithms.coding import Cyclic
from comlad.algorithms.compression import (
    Identity,
    Qsgd,
    RandomSparsification,
    ScaledSign,
    StochasticQuantization,
    TernGrad,
    TopK,
)
from comlad.algorithms.compression._chain import Chain
from comlad.algorithms.compression._float_types import Natural
from comlad.algorithms.estimators import ByzVrMarina, Ef14, Plain
from comlad.algorithms.estimators._error_feedback import ByzDm21, ByzVrDm21, Ef21, Ef21Sgdm
from comlad.algorithms.estimators._unbiased import ByzDashaPage, Diana
from comlad.algorithms.optimizers import Adam, Sgd
from comlad.config.overrides import parse_overrides
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.experiment.files import read_experiment_file
from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad.problems import LinearRegression, SoftmaxRegression
from comlad.rounds.device_settings import Devices
from comlad.rounds.stages.downlink import Downlink
from comlad.rounds.stages.local_steps import Local
from comlad.rounds.stages.task_batch import Sampling

pytestmark = pytest.mark.central

FILE = """
name = "com-lad-cwtm-nnm"
seed = 0
rounds = 5000

[devices]
count = 100
byzantine = 30
redraw = false
tolerate = 30
deadline_s = 10.0

[problem]
kind = "linear-regression"
dimension = 100
heterogeneity = 0.3

[coding]
kind = "cyclic"
load = 3

[compressor]
kind = "random-sparsification"
keep = 30
index = "auto"
dtype = "float32"

[aggregator]
kind = "trimmed-mean"
trim = 0.1
before = [{ kind = "nnm" }]

[attack]
kind = "sign-flip"
factor = -2.0

[step]
learning_rate = 3e-7
"""

seeds = st.integers(0, 2**63 - 1)
positive = st.floats(0, exclude_min=True, allow_infinity=False, allow_nan=False)
finite = st.floats(allow_infinity=False, allow_nan=False)
quantizers = (
    st.builds(Qsgd, st.integers(1, 65_535))
    | st.builds(Natural, st.sampled_from(["float32", "float64"]))
    | st.builds(StochasticQuantization, st.just("data") | st.just((-1 / 3, 2.0)))
    | st.builds(ScaledSign)
    | st.builds(TernGrad)
)
shares = st.floats(0, 1, exclude_min=True)
starts = st.sampled_from(["cold", "warm"])
estimators = (
    st.builds(Plain, st.booleans())
    | st.just(Ef14())
    | st.builds(Ef21, starts)
    | st.builds(Ef21Sgdm, shares, starts)
    | st.builds(ByzDm21, shares, starts)
    | st.builds(ByzVrDm21, shares, starts)
    | st.builds(Diana, st.none() | shares)
    | st.builds(ByzVrMarina, st.none() | shares)
    | st.builds(ByzDashaPage, st.none() | shares, st.none() | shares)
)
# An experiment that has been read has only absolute paths.
absolute_paths = texts.map(lambda text: str(Path.cwd() / text))
experiments = st.builds(
    Experiment,
    name=texts.filter(lambda word: word.strip() != ""),
    seed=seeds,
    rounds=st.integers(1, 2**32 - 1),
    devices=st.builds(
        Devices,
        count=st.integers(16, 1000),
        byzantine=st.integers(0, 5) | st.just((1, 3)),
        tolerate=st.none() | st.integers(0, 5),
        deadline_s=positive,
        quorum=st.none() | st.integers(1, 11),
        too_few=st.sampled_from(["repeat", "stop", "skip"]),
        wait_budget=st.none() | positive,
        missing=st.sampled_from(["fault", "slow"]),
    ),
    problem=st.builds(
        LinearRegression,
        dimension=st.integers(1, 10**6),
        heterogeneity=positive,
        data_seed=st.none() | seeds,
        arrays=st.none() | absolute_paths,
    )
    | st.builds(
        SoftmaxRegression,
        split=st.sampled_from(["label", "dirichlet", "iid"]),
        alpha=positive,
        held_out=st.floats(0.01, 0.99),
        data_seed=st.none() | seeds,
    ),
    coding=st.builds(Cyclic, st.integers(1, 11), st.sampled_from(["redrawn", "fixed"])),
    estimator=estimators,
    compressor=st.builds(Identity, st.sampled_from(["float32", "float64"]))
    | st.builds(
        RandomSparsification,
        keep=st.integers(1) | st.floats(0, 1, exclude_min=True),
        index=st.sampled_from(["auto", "seeded", "common"]),
        dtype=st.sampled_from(["float32", "float64"]),
        scaled=st.booleans(),
    )
    | quantizers
    | st.builds(Chain, st.builds(TopK, st.integers(1)), quantizers),
    aggregator=st.builds(
        Aggregation,
        st.just(Mean())
        | st.builds(TrimmedMean, st.none() | st.integers(0, 5) | st.floats(0, 0.49)),
        st.lists(st.just(NearestNeighborMixing())).map(tuple),
    ),
    attack=st.builds(SignFlip, finite)
    | st.builds(ExternalAttack, st.lists(absolute_paths, min_size=1).map(tuple)),
    step=st.builds(Sgd, positive, st.floats(0, 1e9), cosine=st.booleans() | st.integers(1, 10**6))
    | st.builds(Adam, positive, milestones=st.lists(st.integers(1, 10**6)).map(tuple)),
    downlink=st.builds(
        Downlink,
        st.sampled_from(["float64", "float32"]),
        permutation=st.sampled_from([None, "broadcast", "own"]),
    ),
    sampling=st.builds(Sampling, st.none() | st.integers(1, 2**31 - 1)),
    local=st.builds(Local, st.just(1), st.none() | positive),  # more need some estimators
)


@pytest.mark.long
@settings(repeatable, max_examples=50)
@given(experiments)
def test_reads_back_the_toml_that_it_writes(experiment: Experiment) -> None:
    text = tomli_w.dumps(write_experiment(experiment))

    assert read_experiment(tomllib.loads(text)) == experiment


def test_reads_a_whole_experiment_file() -> None:
    experiment = read_experiment(tomllib.loads(FILE))

    assert experiment == Experiment(
        name="com-lad-cwtm-nnm",
        seed=0,
        rounds=5000,
        devices=Devices(100, 30, tolerate=30, deadline_s=10.0),
        problem=LinearRegression(),
        coding=Cyclic(3),
        estimator=Plain(),
        compressor=RandomSparsification(30),
        aggregator=Aggregation(TrimmedMean(0.1), (NearestNeighborMixing(),)),
        attack=SignFlip(),
        step=Sgd(3e-7),
        downlink=Downlink(),
    )


def test_fills_in_defaults() -> None:
    experiment = read_experiment(
        {
            "rounds": 1,
            "devices": {"count": 4},
            "problem": {"kind": "linear-regression"},
            "step": {"learning_rate": 1},
        }
    )

    assert experiment == Experiment(
        name="experiment",
        seed=0,
        rounds=1,
        devices=Devices(4),
        problem=LinearRegression(),
        coding=Cyclic(1),
        estimator=Plain(),
        compressor=Identity(),
        aggregator=Aggregation(Mean()),
        attack=None,
        step=Sgd(1.0),
        downlink=Downlink(),
    )


def test_writes_defaults() -> None:
    written = write_experiment(read_experiment(tables()))

    assert written["devices"]["max_skipped"] == 0.25
    assert written["devices"]["too_few"] == "repeat"
    assert written["devices"]["missing"] == "slow"
    assert "quorum" not in written["devices"]
    assert written["compressor"]["dtype"] == "float32"
    assert written["aggregator"]["before"] == []
    assert written["coding"]["tasks"] == "redrawn"
    assert written["sampling"] == {}


def test_writes_no_attack_without_one() -> None:
    experiment = read_experiment(tables("devices.byzantine=0", attack=None))

    written = write_experiment(experiment)

    assert "attack" not in written
    assert read_experiment(written) == experiment


def test_reads_a_list_of_one_compressor() -> None:
    single = read_experiment(tables(compressor={"kind": "identity"}))

    assert read_experiment(tables(compressor=[{"kind": "identity"}])) == single


def test_writes_a_chain_as_a_list() -> None:
    text = """
        [[compressor]]
        kind = "top-k"
        keep = 3

        [[compressor]]
        kind = "stochastic-quantization"
        range = [-1, 1.5]
    """
    experiment = read_experiment(tables() | tomllib.loads(text))

    written = tomli_w.dumps(write_experiment(experiment))

    assert experiment.compressor == Chain(TopK(3), StochasticQuantization((-1.0, 1.5)))
    assert written.count("[[compressor]]") == 2
    assert read_experiment(tomllib.loads(written)) == experiment


def test_leaves_its_input_alone() -> None:
    given = tables(aggregator={"kind": "mean", "before": [{"kind": "nnm"}]})

    read_experiment(given)

    assert given == tables(aggregator={"kind": "mean", "before": [{"kind": "nnm"}]})


class TestNewKind:
    """--set with a `kind` over an experiment file."""

    def read(self, directory: Path, *assignments: str, **changes: Any) -> Experiment:
        path = directory / "my.toml"
        path.write_text(tomli_w.dumps(tables(**changes)))
        return read_experiment_file(path, parse_overrides(assignments))

    @pytest.mark.parametrize(
        ("part", "old", "assignments", "new"),
        [
            ("attack", {"kind": "sign-flip", "factor": -2.0}, ["attack.kind=zero"], Zero()),
            ("attack", {"command": ["./mine"]}, ["attack.kind=zero"], Zero()),
            (
                "compressor",
                {"kind": "top-k", "keep": 3, "dtype": "float64"},
                ["compressor.kind=qsgd", "compressor.levels=9"],
                Qsgd(9),
            ),
            (
                "compressor",
                {"kind": "random-sparsification", "keep": 3, "scaled": False},
                ["compressor.kind=top-k"],
                TopK(3),
            ),
            (
                "aggregator",
                {"kind": "trimmed-mean", "trim": 1, "before": [{"kind": "nnm"}]},
                ["aggregator.kind=mean"],
                Aggregation(Mean(), (NearestNeighborMixing(),)),
            ),
        ],
    )
    def test_drops_the_parameters_that_only_the_old_kind_has(
        self, tmp_path: Path, part: str, old: Any, assignments: list[str], new: object
    ) -> None:
        experiment = self.read(tmp_path, *assignments, **{part: old})

        assert getattr(experiment, part) == new

    @pytest.mark.parametrize("first", [0, 1])
    def test_keeps_and_checks_what_the_same_command_sets(self, tmp_path: Path, first: int) -> None:
        assignments = ["attack.factor=3", "attack.kind=alie"]

        with raises("unknown-name", "attack.factor"):
            self.read(tmp_path, assignments[first], assignments[1 - first])

    def test_does_not_hide_a_misspelt_key(self, tmp_path: Path) -> None:
        with raises("unknown-name", "attack.fcator"):
            self.read(tmp_path, "attack.kind=alie", attack={"kind": "sign-flip", "fcator": 1})

    def test_can_be_a_file(self, tmp_path: Path) -> None:
        text = (
            "from comlad.algorithms.attacks._faults import Zero\n\nclass Nothing(Zero):\n    pass\n"
        )
        (tmp_path / "mine.py").write_text(text)

        attack = self.read(tmp_path, f"attack.kind={tmp_path}/mine.py:Nothing").attack

        assert repr(attack) == "Nothing()"


class TestRelativePaths:
    """They start at the directory of the experiment file."""

    @pytest.mark.parametrize(
        ("arrays", "found"),
        [
            ("mine.npz", native("/exp/mine.npz")),
            (native("/data/mine.npz"), native("/data/mine.npz")),
        ],
    )
    def test_of_data(self, arrays: str, found: str) -> None:
        given = tables(problem={"kind": "linear-regression", "arrays": arrays})

        problem = read_experiment(given, PurePath(native("/exp"))).problem

        assert problem == LinearRegression(arrays=found)

    @pytest.mark.parametrize(
        ("program", "found"),
        [
            ("./attacker", native("/exp/attacker")),
            ("bin/attacker", native("/exp/bin/attacker")),
            (native("/bin/attacker"), native("/bin/attacker")),
            ("python3", "python3"),  # to be looked up on the PATH
        ],
    )
    def test_of_an_attack_program(self, program: str, found: str) -> None:
        given = tables(attack={"command": [program, "./argument"]})

        attack = read_experiment(given, PurePath(native("/exp"))).attack

        assert attack == ExternalAttack((found, "./argument"))

    def test_start_at_the_working_directory_by_default(self) -> None:
        given: dict[str, Any] = tables(
            problem={"kind": "linear-regression", "arrays": "mine.npz"},
            attack={"command": ["./attacker"]},
        )

        experiment = read_experiment(given)

        assert experiment.problem == LinearRegression(arrays=str(Path.cwd() / "mine.npz"))
        assert experiment.attack == ExternalAttack((str(Path.cwd() / "attacker"),))
