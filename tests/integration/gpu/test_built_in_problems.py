"""Built-in problems on a GPU. A process starts slowly, so one process runs all cases of a topic."""

import gc
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn.metrics import f1_score
from support.cluster import summary_in, write_experiment_file
from support.example_copies import SCRIPTS
from support.gpus.machine import Machine

import comlad
from comlad.errors import ConfigError

torch = pytest.importorskip("torch")
nn = torch.nn

pytestmark = [pytest.mark.torch, pytest.mark.long]

DIGITS: dict[str, Any] = {
    "name": "digits",
    "rounds": 2,
    "devices": {"count": 3},
    "problem": {"kind": "torch", "model": "mlp", "data": "digits", "classes": 10},
    "sampling": {"batch_size": 8},
    "step": {"learning_rate": 0.1},
    "evaluation": {"samples": 64},
}
TINY_MODELS = SCRIPTS / "tiny_models.py"
TEXT: dict[str, Any] = {
    **DIGITS,
    "problem": {
        "kind": "torch",
        "model": f"{TINY_MODELS}:without_dropout",
        "loss": f"{TINY_MODELS}:next_token_loss",
        "data": f"{TINY_MODELS}:counting",
    },
}
ONE_ATTACKER = {"devices.count": 5, "devices.byzantine": 1}
# A GPU sums in a different order. Without convolutions it uses no TF32, so two rounds of SGD in
# float32 differ from the CPU by far less than this.
ROUNDING: dict[str, Any] = {"rel": 1e-3, "abs": 1e-5}

# The final model and the losses and custom metrics, or the error.
Outcome = tuple[Any, dict[str, float]] | str


def network(*layers: Any) -> Any:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), *layers, nn.Tanh(), nn.Linear(16, 10))


def with_outputs(wrap: Callable[[Any, Any], Any]) -> Callable[[], Any]:
    """A model that returns `wrap(logits, parameter)`."""

    def build() -> Any:
        module = network()
        module.register_forward_hook(lambda self, _, logits: wrap(logits, self[-1].bias))
        return module

    return build


@dataclass(frozen=True, slots=True)
class Outputs:
    logits: Any
    bias: Any


def f1(outputs: Any, labels: Any) -> dict[str, float]:
    return {"f1": f1_score(labels, outputs.argmax(1), average="macro")}


def numpy_mean(outputs: Any, labels: Any) -> dict[str, float]:
    return {"custom": outputs.numpy().mean() + labels.numpy().max()}


def weighted(logits: Any, labels: Any) -> Any:
    return nn.functional.cross_entropy(logits, labels, weight=torch.linspace(1, 2, 10))


def weighted_on_gpu(logits: Any, labels: Any) -> Any:
    """A loss in the usual style of a script, which uses a GPU if there is one."""
    weight = torch.linspace(1, 2, 10, device="cuda" if torch.cuda.is_available() else "cpu")
    return nn.functional.cross_entropy(logits, labels, weight=weight)


def regression_data() -> tuple[Any, Any]:
    features = np.random.default_rng(0).normal(size=(100, 4))
    return features, 10 * features.sum(axis=1)


def label_cases() -> dict[str, dict[str, Any]]:
    custom = {"problem.loss": weighted}
    return {
        "built-in loss": {},
        "micro-batches": {"problem.micro_batch": 3, "local.steps": 2},
        "class weights": {"problem.class_weights": "balanced"},
        "batch norm": {"problem.model": lambda: network(nn.BatchNorm1d(16))},
        "scikit-learn metric": {"problem.metric": f1},
        "regression metric": {
            "problem": {"kind": "torch", "model": "mlp", "data": regression_data, "loss": "mse"},
            "problem.metric": numpy_mean,
        },
        "loss with a tensor": custom,
        "functions with GPU tensors": {
            "problem.model": lambda: network().cuda(),
            "problem.loss": weighted_on_gpu,
            "problem.metric": lambda outputs, labels: {"custom": weighted_on_gpu(outputs, labels)},
        },
        "loss in micro-batches": {**custom, "problem.micro_batch": 4},
        "loss module": {"problem.loss": nn.CrossEntropyLoss(torch.linspace(1, 2, 10))},
        "nested outputs": {
            "problem.model": with_outputs(lambda logits, _: {"heads": (logits, 2 * logits)}),
            "problem.loss": lambda outputs, labels: weighted(sum(outputs["heads"]), labels),
            "problem.metric": lambda outputs, labels: numpy_mean(outputs["heads"][1], labels),
            "problem.micro_batch": 4,
        },
        "dataclass with a parameter": {
            "problem.model": with_outputs(Outputs),
            "problem.loss": lambda outputs, labels: weighted(outputs.logits + outputs.bias, labels),
            "problem.metric": lambda outputs, labels: numpy_mean(outputs.logits, labels),
        },
        "distribution": {
            "problem.model": with_outputs(
                lambda logits, _: torch.distributions.Categorical(logits=logits)
            ),
            "problem.loss": lambda outputs, labels: -outputs.log_prob(labels).mean(),
        },
        "validation": {
            **custom,
            "problem.validation": "validation.npz",
            "aggregator.kind": "validated-weights",
        },
        "backdoor": {**custom, **ONE_ATTACKER, "attack.kind": "backdoor"},
        "label-flip": {**custom, **ONE_ATTACKER, "attack.kind": "label-flip"},
        "max-loss": {**custom, **ONE_ATTACKER, "attack.kind": "max-loss"},
    }


def token_cases() -> dict[str, dict[str, Any]]:
    return {"language model": {"problem.micro_batch": 3}}


def write_inputs() -> None:
    rng = np.random.default_rng(0)
    np.savez("validation.npz", features=rng.random((20, 8, 8)), labels=np.arange(20) % 10)


def outcome(tables: dict[str, Any], changes: dict[str, Any]) -> Outcome:
    try:
        run = comlad.run(tables, changes, progress=False)
    except Exception as error:
        return f"{type(error).__name__}: {error}"

    # Rounding can flip a prediction, so omit the metrics that count predictions.
    names = run.metrics.keys() & {"loss", "held_out_loss", "custom"}
    return np.append(run.model, run.buffers), {name: run.metrics[name] for name in names}


def run_all_cases() -> dict[str, tuple[Outcome, Outcome]]:
    """Return each case's outcomes on the CPU and with the default device."""
    write_inputs()
    outcomes = {}
    for tables, cases in ((DIGITS, label_cases()), (TEXT, token_cases())):
        for name, changes in cases.items():
            on_cpu = outcome(tables, changes | {"problem.device": "cpu"})
            gc.collect()
            torch.cuda.reset_peak_memory_stats()
            before = torch.cuda.memory_allocated()
            outcomes[name] = on_cpu, outcome(tables, changes)
            assert torch.cuda.max_memory_allocated() > before, (name, outcomes[name])
    return outcomes


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[Outcome, Outcome]]:
    return Machine.create(tmp_path_factory.mktemp("cases"), "cuda").call(run_all_cases)


@pytest.mark.parametrize("case", [*label_cases(), *token_cases()])
def test_an_experiment_gives_the_same_results_as_on_the_cpu(
    outcomes: dict[str, tuple[Outcome, Outcome]], case: str
) -> None:
    on_cpu, on_gpu = outcomes[case]

    assert not isinstance(on_cpu, str), on_cpu
    assert not isinstance(on_gpu, str), on_gpu
    assert on_gpu[0] == pytest.approx(on_cpu[0], **ROUNDING)
    assert on_gpu[1] == pytest.approx(on_cpu[1], **ROUNDING)


def with_unregistered_tensor() -> Any:
    module = network()
    module.scale = torch.ones(10)
    module.register_forward_hook(lambda self, _, logits: logits * self.scale)
    return module


def with_cpu_noise_in_training() -> Any:
    def add_noise(module: Any, _inputs: Any, logits: Any) -> Any:
        return logits + torch.randn(logits.shape) if module.training else logits

    module = network()
    module.register_forward_hook(add_noise)
    return module


def errors_of_cpu_models() -> list[str]:
    errors = []
    for build in (with_unregistered_tensor, with_cpu_noise_in_training):
        with pytest.raises(ConfigError) as raised:
            comlad.run(DIGITS, {"problem.model": build}, progress=False)
        errors.append(str(raised.value))
        comlad.run(DIGITS, {"problem.model": build, "problem.device": "cpu"}, progress=False)
    return errors


def test_a_model_that_needs_the_cpu_is_refused_with_a_fix(tmp_path: Path) -> None:
    errors = Machine.create(tmp_path, "cuda").call(errors_of_cpu_models)

    for error in errors:
        assert "register_buffer" in error
        assert "create its tensors on its inputs' device" in error


def error_of_a_gpu_model() -> Outcome:
    build = with_outputs(lambda logits, _: logits + torch.zeros(10, device="cuda"))
    return outcome(DIGITS, {"problem.model": build})


def test_a_model_that_names_the_gpu_is_refused_with_a_fix(tmp_path: Path) -> None:
    error = Machine.create(tmp_path, "cuda").call(error_of_a_gpu_model)

    assert "create its tensors on its inputs' device" in error


def count_copies() -> list[float]:
    from benchmarks.gpu_copies import copies_per_local_step

    return [copies_per_local_step(micro_batches) for micro_batches in (1, 8)]


def test_a_local_step_copies_only_the_model_and_its_gradient(tmp_path: Path) -> None:
    counts = Machine.create(tmp_path, "cuda").call(count_copies)

    assert counts == pytest.approx([2, 2], abs=0.05)  # a batch has 1.4% of the model's bytes


def generator_states() -> list[bytes]:
    states = [torch.get_rng_state(), *torch.cuda.get_rng_state_all()]
    return [state.numpy().tobytes() for state in states]


def train_with_dropout(gpu: int, seed: int) -> tuple[Any, bool]:
    """Return the model, and whether all generators have kept their states."""

    def build() -> Any:
        torch.manual_seed(0)  # seeds every GPU
        return network(nn.Dropout())

    torch.cuda.set_device(gpu)
    torch.manual_seed(seed)
    before = generator_states()
    run = comlad.run(DIGITS, {"problem.model": build}, progress=False)
    return run.model, generator_states() == before


def test_dropout_neither_uses_nor_changes_the_callers_generators(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)

    first, keeps_first = machine.call(train_with_dropout, gpu=0, seed=1)
    second, keeps_second = machine.call(train_with_dropout, gpu=1, seed=2)

    assert keeps_first
    assert keeps_second
    assert second == pytest.approx(first, **ROUNDING)
    assert [user.gpus for user in machine.gpu_users()] == [[0], [1]]


def train_in_both_modes() -> list[Outcome]:
    return [
        outcome(TEXT, {"problem.model": f"{TINY_MODELS}:{name}"}) for name in ("llama", "with_lora")
    ]


def test_a_local_model_trains_offline(tmp_path: Path) -> None:
    offline = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "empty-cache")}
    machine = Machine.create(tmp_path, "cuda").with_variables(offline)

    outcomes = machine.call(train_in_both_modes)

    assert [each for each in outcomes if isinstance(each, str)] == []


@pytest.mark.parametrize("device", ["auto", "cuda"])
def test_a_run_resumes_on_a_different_gpu_and_without_one(tmp_path: Path, device: str) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    local = {"steps": 2, "optimizer": {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.9}}
    problem = DIGITS["problem"] | {"device": device}
    tables = DIGITS | {"rounds": 3, "devices": {"count": 2}, "problem": problem, "local": local}
    run = ["run", write_experiment_file(tmp_path, tables), "--out=out", "--resume"]
    fix = ["--set=problem.device=cpu"] if device == "cuda" else []

    machine.only(1).comlad(*run, "--set=rounds=1")
    machine.only(0).comlad(*run, "--set=rounds=2")
    machine.only().comlad(*run, *fix)

    # The model would differ if the devices had lost their momentum.
    expected = comlad.run(tables, {"problem.device": "cpu"}, progress=False).model
    assert np.load(tmp_path / "out/model.npy") == pytest.approx(expected, **ROUNDING)
    assert len(summary_in(tmp_path / "out")["resumed"]) == 2


def train_and_save() -> Any:
    return comlad.run(DIGITS, {"problem.device": "cuda"}, out="out", progress=False).model


def load_parameters() -> Any:
    from safetensors.torch import load_file

    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 100), nn.ReLU(), nn.Linear(100, 10))
    module.load_state_dict(load_file("out/model.safetensors"))
    return torch.nn.utils.parameters_to_vector(module.parameters()).detach().numpy()


def test_a_model_from_a_gpu_loads_without_one(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda")

    trained = machine.call(train_and_save)

    assert np.array_equal(machine.only().call(load_parameters), trained)
