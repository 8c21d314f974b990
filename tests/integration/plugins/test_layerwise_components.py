"""Components read the names, shapes and slices of the model's tensors."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.example_copies import EXAMPLES
from support.loopback import run_on_loopback
from support.parity import compare_engines, run_simulated
from support.paths import SCRIPTS
from support.samples import tables
from support.scripts.training_script import new_model

import comlad
from comlad.arrays.named_tensors import NamedTensors
from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad.problems import model_tensors
from comlad.rounds.device import device_messages
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import plan_round
from comlad_server.training.session import Session

# Iris has 4 features and 3 classes, so the weight has the coordinates 0-11, and the bias 12-14.
IRIS = {"kind": "softmax-regression", "data": "iris"}
TORCH_NETS = SCRIPTS / "torch_nets.py"
TOP_K = {"kind": "layers.py:LayerTopK", "keep": 0.3}
MORE_COMPONENTS = """
from comlad.algorithms.aggregation import AggregatorCapabilities, PreAggregatorCapabilities
from comlad.algorithms.compression import RoundRobin, TopK
from comlad.problems import Data, Objective

@dataclass(frozen=True)
class OnlyBias(ClipLayers):
    def __call__(self, vectors, context):
        parts = context.tensors.split(vectors)
        return np.concatenate([np.full(x.shape[1], name == "bias") for name, x in parts.items()])

@dataclass(frozen=True)
class Blockwise(ClipLayers):
    capabilities = AggregatorCapabilities(blockwise=True)

@dataclass(frozen=True)
class Unchanged(ClipLayers):
    def output_counts(self, n, f):
        return n, f

    def __call__(self, vectors, context):
        return np.hstack(list(context.tensors.split(vectors).values()))

@dataclass(frozen=True)
class Sparse(Unchanged):
    capabilities = PreAggregatorCapabilities(sparse=True)

@dataclass(frozen=True)
class BiasMask(LayerwiseCompressor, RoundRobin):
    def kept_count(self, dimension):
        return self.tensors["bias"].size

    def mask(self, dimension, key):
        return np.arange(dimension)[self.tensors["bias"].slice]

@dataclass(frozen=True)
class ShareOfWeight(LayerwiseCompressor, TopK):
    def kept_count(self, dimension):
        return round(self.keep * self.tensors["weight"].size)

@dataclass(frozen=True)
class Unnamed:
    def load(self, subsets, seed):
        return Data({"subsets": np.arange(subsets)})

    def objective(self, data):
        return Ones()

class Ones(Objective):
    dimension = 6

    def gradients(self, model, subsets):
        return np.ones((len(subsets), 6))

    def loss(self, model):
        return 0.0
"""


@pytest.fixture(autouse=True)
def _with_the_guides_components(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    code = (EXAMPLES / "plugins/layers.py").read_text("utf-8")
    (tmp_path / "layers.py").write_text(code + MORE_COMPONENTS)
    monkeypatch.chdir(tmp_path)


def experiment(**changes: Any) -> dict[str, Any]:
    defaults = {"problem": IRIS, "coding": None, "compressor": None, "step": {"learning_rate": 0.1}}
    return tables(**defaults | changes)


def prepared(**changes: Any) -> PreparedRun:
    return prepare(read_experiment(experiment(**changes), Path.cwd()))


def shapes_of(problem: dict[str, Any], **changes: Any) -> list[tuple[str, tuple[int, ...]]]:
    tensors = model_tensors(prepared(problem=problem, **changes).objective)
    return [(name, tensor.shape) for name, tensor in tensors.items()]


def test_softmax_tensors_reproduce_the_models_outputs() -> None:
    objective: Any = prepared().objective
    rng = np.random.default_rng(0)
    model = rng.normal(size=15)
    features = rng.normal(size=(2, 4))

    weight, bias = (
        model[each.slice].reshape(each.shape) for each in model_tensors(objective).values()
    )

    assert features @ weight + bias == pytest.approx(objective.outputs(model, features))


@pytest.mark.parametrize(
    ("problem", "expected"),
    [
        ({"kind": "linear-regression", "dimension": 6}, [("weight", (6,))]),
        ({"kind": "quadratic", "dimension": 6}, [("weight", (6,))]),
        ({"kind": "ridge-regression", "data": "two.npz"}, [("weight", (4,)), ("bias", (1,))]),
        ({"kind": "logistic-regression", "data": "two.npz", "bias": False}, [("weight", (4,))]),
        (
            {"kind": "logistic-regression", "data": "two.npz", "bias": True},
            [("weight", (4,)), ("bias", (1,))],
        ),
    ],
)
def test_names_a_bias_only_if_the_model_has_one(problem: dict[str, Any], expected: Any) -> None:
    features = np.random.default_rng(0).normal(size=(60, 4))
    np.savez("two.npz", features=features, labels=np.arange(60) % 2)

    assert shapes_of(problem) == expected


def test_a_script_has_its_parameters_by_name_without_buffers() -> None:
    comlad.save_initial(new_model(), "initial.safetensors")

    shapes = shapes_of({"kind": "script", "initial": "initial.safetensors"})

    assert shapes == [("b", ()), ("w", (8,))]


@pytest.mark.torch
@pytest.mark.parametrize(
    ("model", "expected"),
    [
        ("frozen", {"2.weight": (3, 4), "2.bias": (3,)}),
        ("batch_norm", {"0.weight": (1,), "0.bias": (1,), "2.weight": (3, 64), "2.bias": (3,)}),
        (
            "tied",
            {"1.weight": (64, 64), "1.bias": (64,), "2.bias": (64,)}
            | {"3.weight": (3, 64), "3.bias": (3,)},
        ),
    ],
)
def test_a_network_has_each_trained_tensor_once(model: str, expected: dict[str, Any]) -> None:
    features = np.random.default_rng(0).normal(size=(60, 1, 8, 8)).astype(np.float32)
    np.savez("images.npz", features=features, labels=np.arange(60) % 3)
    problem = {"kind": "torch", "model": f"{TORCH_NETS}:{model}", "data": "images.npz"}
    objective = prepared(problem=problem).objective
    vector = np.arange(objective.dimension, dtype=np.float64)

    tensors = model_tensors(objective)

    assert {name: tensor.shape for name, tensor in tensors.items()} == expected
    state_dict = objective.named_arrays(vector)
    for name, tensor in tensors.items():
        assert np.array_equal(vector[tensor.slice].reshape(tensor.shape), state_dict[name])


def test_a_mask_keeps_the_slices_but_not_the_shapes_of_partial_tensors() -> None:
    tensors = NamedTensors.of({"a": (2, 2), "b": (3,), "c": (1, 2)})

    masked = tensors.restricted_to(np.array([1, 3, 7, 8]))

    assert {name: each.slice for name, each in masked.items()} == {
        "a": slice(0, 2),
        "c": slice(2, 4),
    }
    assert masked["c"].shape == (1, 2)
    with pytest.raises(ConfigError, match="keeps only 2 of its 4 values"):
        _ = masked["a"].shape
    with pytest.raises(ValueError, match="expected 4 values"):
        masked.split(np.zeros(9))


@pytest.mark.parametrize("attack", ["sign-flip", "opt-ipm"])
@pytest.mark.parametrize("compressor", [None, {"kind": "round-robin", "keep": 5}])
def test_an_aggregator_finds_the_bias_among_its_columns(compressor: Any, attack: str) -> None:
    settings = experiment(
        aggregator={"kind": "layers.py:OnlyBias", "before": [{"kind": "layers.py:Unchanged"}]},
        compressor=compressor,
        attack={"kind": attack},
    )

    run_simulated(prepare(read_experiment(settings, Path.cwd())), Path("out"))

    # Three rounds of round-robin visit each of the 15 coordinates once.
    assert np.flatnonzero(np.load("out/model.npy")).tolist() == [12, 13, 14]


def test_an_attack_and_a_compressor_find_the_bias() -> None:
    payloads = []
    for attack in (
        {"kind": "layers.py:FlipBiases"},
        {"kind": "sign-flip", "schedule": {"first": 1}},
    ):
        run = prepared(attack=attack, compressor=TOP_K, devices={"count": 5, "byzantine": [0]})
        plan = plan_round(run.method, Session(run).state)
        sent, _ = device_messages(run.device_group(), plan.assignment_for(range(5)), {})
        payloads.append(sent[0])

    attacked, honest = payloads
    assert attacked is not None
    assert honest is not None
    # 30% of 12 weights and of 3 biases are 4 values and 1 value.
    assert (np.asarray(attacked.indices) >= 12).tolist() == [False] * 4 + [True]
    assert (attacked.values / honest.values).tolist() == [1, 1, 1, 1, -1]


@pytest.mark.parametrize(
    "changes",
    [
        {"compressor": TOP_K, "attack": {"kind": "opt-ipm"}, "estimator": {"kind": "ef21"}},
        {"compressor": {"kind": "layers.py:BiasMask", "keep": 3}, "downlink": {"bits": 8}},
        {"compressor": {"kind": "layers.py:BiasMask", "keep": 3}, "downlink": {"delta": True}},
        {"compressor": [{"kind": "layers.py:ShareOfWeight", "keep": 0.5}, {"kind": "natural"}]},
        {
            "compressor": {"kind": "layers.py:ShareOfWeight", "keep": 0.5},
            "attack": {"kind": "layers.py:FlipBiases"},
            "coding": {"kind": "draco-repetition", "load": 3},
            "devices": {"count": 6, "byzantine": 1},
        },
    ],
    ids=["search", "mask-bits", "mask-delta", "chain", "draco"],
)
def test_both_engines_agree(changes: dict[str, Any], tmp_path: Path) -> None:
    run = prepared(aggregator={"kind": "layers.py:ClipLayers"}, **changes)

    summary = compare_engines(run, tmp_path, per_process=2)

    assert "skipped" not in summary


def test_audits_recompute_a_layerwise_compressor(tmp_path: Path) -> None:
    plain = {"kind": "plain", "biased": True}
    run = prepared(
        compressor=TOP_K, estimator=plain, devices={"count": 5}, attack=None, audit={"per_round": 5}
    )

    networked = run_on_loopback(run, tmp_path / "networked")

    unaudited = prepared(compressor=TOP_K, estimator=plain, devices={"count": 5}, attack=None)
    assert networked["accepted"] == run_simulated(unaudited, tmp_path / "simulated")["accepted"]


def test_a_resumed_run_has_the_same_tensors() -> None:
    settings = experiment(aggregator={"kind": "layers.py:ClipLayers"}, compressor=TOP_K)
    whole = comlad.run(settings, {"rounds": 6}, progress=False)
    comlad.run(settings, out="out", progress=False)

    resumed = comlad.run(
        "out/experiment.toml", {"rounds": 6}, out="out", resume=True, progress=False
    )

    assert np.array_equal(resumed.model, whole.model)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"aggregator": {"kind": "layers.py:Blockwise"}}, "remove blockwise"),
        (
            {
                "aggregator": {"kind": "median", "before": [{"kind": "layers.py:Sparse"}]},
                "compressor": {"kind": "top-k", "keep": 1},
            },
            "only some of the columns",
        ),
        ({"compressor": [{"kind": "top-k", "keep": 15}, TOP_K]}, "stage 2 receives only"),
        (
            {
                "attack": {"kind": "layers.py:FlipBiases"},
                "coding": {"kind": "draco-cyclic", "load": 3, "values": "complex"},
            },
            "30 values instead of 15",
        ),
        ({"problem": {"kind": "layers.py:Unnamed"}, "compressor": TOP_K}, "parameter_shapes"),
    ],
)
def test_refuses_to_describe_a_different_vector(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        run_simulated(prepared(**changes), Path("out"))


def test_real_coded_vectors_have_the_models_tensors() -> None:
    coding = {"kind": "draco-cyclic", "load": 3, "values": "real"}
    run = prepared(attack={"kind": "layers.py:FlipBiases"}, coding=coding)

    assert "skipped" not in run_simulated(run, Path("out"))
