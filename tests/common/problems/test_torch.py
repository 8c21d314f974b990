"""Neural networks. The modules are in support.scripts.torch_nets, which alone imports PyTorch."""

from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.paths import SCRIPTS
from support.samples import fresh_rng

from comlad.errors import ErrorCode
from comlad.plugins.files import load_references
from comlad.problems import PROBLEMS
from comlad.problems.datasets import Data, select_subsets
from comlad.rounds.stages.local_steps import Local, LocalTraining

pytestmark = pytest.mark.torch

FILE = SCRIPTS / "torch_nets.py"
N = 4
SIZES = np.array([7, 12, 5, 6])
MODELS = ["tiny", "dropout", "tied", "frozen", "keeps_outputs"]


def images() -> dict[str, NDArray[Any]]:
    """Training data: 8×8 pixels of 3 classes."""
    count = int(SIZES.sum())
    pixels = fresh_rng().integers(256, size=(count, 8, 8)).astype(np.uint8)
    return {"features": pixels, "labels": np.arange(count) % 3, "sizes": SIZES}


def objective(model: str = "tiny", loss: str = "cross-entropy", **arrays: NDArray[Any]) -> Any:
    """The objective for a function of torch_nets.py, or a built-in module."""
    table = {"kind": "torch", "model": model, "loss": loss, "device": "cpu"}
    for key in ("model", "loss"):
        if table[key].isidentifier() and table[key] not in ("cnn", "mlp", "mse"):
            table[key] = f"{FILE}:{table[key]}"
    train = images() | arrays
    held_out = {name: train[name][:10] for name in ("features", "labels")}
    return PROBLEMS.read(load_references(table)).objective(Data(train, held_out))


def start(objective: Any, seed: int = 0) -> NDArray[np.float64]:
    return cast("NDArray[np.float64]", objective.initial(fresh_rng(seed)))


class TestGradients:
    @pytest.mark.parametrize("model", MODELS)
    def test_bits_do_not_depend_on_the_other_rows(self, model: str) -> None:
        network = objective(model)
        rng = fresh_rng()
        x = start(network).astype(np.float32)
        subsets = rng.integers(N, size=12)
        samples = [rng.integers(SIZES[k], size=rng.integers(1, 6)) for k in subsets]

        together = network.sampled_gradients(x, subsets, samples)

        assert together.dtype == np.float32
        for row, subset, chosen in zip(together, subsets, samples, strict=True):
            (alone,) = objective(model).sampled_gradients(x, np.array([subset]), [chosen])
            assert row.tobytes() == alone.tobytes()

    @pytest.mark.parametrize("model", ["tiny", "dropout"])
    def test_of_local_steps_do_not_depend_on_the_other_rows(self, model: str) -> None:
        network: Any = LocalTraining(objective(model), Local(3, 0.1))
        x = start(network).astype(np.float32)
        subsets = np.array([0, 1, 2, 3, 0])
        samples = [fresh_rng(row).integers(5, size=(3, 2)) for row in range(5)]

        together = network.sampled_gradients(x, subsets, samples)

        assert together.dtype == np.float32
        assert together.any(axis=1).all()
        for row, subset, chosen in zip(together, subsets, samples, strict=True):
            (alone,) = network.sampled_gradients(x, np.array([subset]), [chosen])
            assert row.tobytes() == alone.tobytes()

    @pytest.mark.parametrize("model", ["mlp", "dropout"])
    def test_bits_do_not_depend_on_subsets_without_samples(self, model: str) -> None:
        whole = objective(model)
        own = np.array([2])
        # Subset 2 lacks the highest label.
        labels = np.where(np.repeat(np.arange(N), SIZES) == 2, 0, images()["labels"])
        train: Any = select_subsets(images() | {"labels": labels}, own, whole.scales)

        part = objective(model, **train)

        x = start(whole).astype(np.float32)
        chosen = [np.array([3, 0])]
        whole = objective(model, labels=labels)
        expected = whole.sampled_gradients(x, own, chosen)
        assert part.sampled_gradients(x, own, chosen).tobytes() == expected.tobytes()
        assert np.abs(expected).max() > 0

    def test_agree_with_the_loss(self) -> None:
        network = objective()
        x = start(network)
        direction = fresh_rng(1).normal(0, 1, network.dimension)

        gradient = network.gradients(x, np.arange(N)).mean(axis=0)

        step = 1e-3 * direction
        slope = (network.loss(x + step) - network.loss(x - step)) / 2e-3
        assert slope == pytest.approx(gradient @ direction, rel=1e-2)

    def test_single_samples_give_the_gradient_on_average(self) -> None:
        network = objective()
        x = start(network)
        singles = [np.array([sample]) for sample in range(SIZES[1])]

        estimates = network.sampled_gradients(x, np.full(len(singles), 1), singles)

        (gradient,) = network.gradients(x, np.array([1]))
        assert estimates.mean(axis=0) == pytest.approx(gradient, abs=1e-5)

    def test_large_batches_are_computed_in_parts(self, monkeypatch: pytest.MonkeyPatch) -> None:
        network = objective()
        x = start(network)
        whole = network.gradients(x, np.arange(N))

        monkeypatch.setattr("comlad.problems._pytorch.objective._MAX_CHUNK_SIZE", 4)

        assert objective().gradients(x, np.arange(N)) == pytest.approx(whole, abs=1e-5)

    def test_flipped_labels_change_them(self) -> None:
        network = objective()
        relabelled = objective(labels=2 - images()["labels"])
        x = start(network)

        flipped = network.with_flipped_labels().gradients(x, np.arange(N))

        assert flipped.tobytes() == relabelled.gradients(x, np.arange(N)).tobytes()
        assert flipped.tobytes() != network.gradients(x, np.arange(N)).tobytes()

    def test_dropout_changes_with_the_model(self) -> None:
        network = objective("dropout")
        x = start(network)
        k = np.array([1])

        first, again = (network.gradients(x, k) for _ in range(2))
        moved = network.gradients(np.nextafter(x, np.inf, dtype=np.float32), k)

        assert first.tobytes() == again.tobytes()
        assert np.abs(first - moved).max() > 1e-3

    def test_diverged_model_gives_no_warning(self) -> None:
        network = objective()

        gradients = network.gradients(np.full(network.dimension, 1e300), np.arange(N))

        assert not np.isfinite(gradients).all()


class TestModule:
    def test_initialisation_depends_on_the_seed_only(self) -> None:
        import torch

        before = torch.get_rng_state()
        first = objective("lazy")
        second = objective("lazy")

        assert start(first).tobytes() == start(second).tobytes() != start(first, 1).tobytes()
        assert torch.equal(torch.get_rng_state(), before)

    @pytest.mark.parametrize("model", [*MODELS, "lazy", "batch_norm", "spectral_norm"])
    def test_state_can_be_loaded(self, model: str) -> None:
        import torch
        from support.scripts import torch_nets

        network = objective(model)
        data = images()
        x = start(network)

        module = getattr(torch_nets, model)()
        state = {name: torch.tensor(array) for name, array in network.named_arrays(x).items()}
        module.load_state_dict(state)

        inputs = torch.tensor(data["features"][:, None] / np.float32(255))
        outputs = module.eval()(inputs)
        loss = torch.nn.functional.cross_entropy(outputs, torch.tensor(data["labels"]))
        assert network.loss(x) == pytest.approx(float(loss.detach()), rel=1e-5)

    def test_frozen_weights_keep_their_types_and_are_not_copied(self) -> None:
        network = objective("quantised")._network
        values = network.unflatten(network.initial_parameters(0))

        with network.borrow_copy(values, training=True) as one:
            with network.borrow_copy(values, training=True) as two:
                assert one.module.codes is two.module.codes
                assert (two.module.codes.itemsize, two.module.scale.itemsize) == (1, 2)

    def test_frozen_and_tied_parameters_count_as_they_are_trained(self) -> None:
        assert objective("frozen").dimension == 4 * 3 + 3
        assert objective("tied").dimension == 64 * 64 + 2 * 64 + 64 * 3 + 3

    @pytest.mark.parametrize("model", ["cnn", "mlp"])
    def test_builtin_models_accept_flat_images(self, model: str) -> None:
        flat = images()["features"].reshape(-1, 64)

        assert objective(model, features=flat).dimension == objective(model).dimension

    def test_cnn_has_431080_parameters_for_mnist(self) -> None:
        pixels = np.zeros((10, 28, 28), np.uint8)
        labels = np.arange(10)

        cnn = objective("cnn", features=pixels, labels=labels, sizes=np.array([10]))

        assert cnn.dimension == 431_080

    @pytest.mark.parametrize(
        ("loss", "outputs", "dtype"), [("cross-entropy", 3, np.int64), ("mse", 1, np.float32)]
    )
    def test_labels_are_classes_or_numbers(self, loss: str, outputs: int, dtype: type) -> None:
        problem = PROBLEMS.read({"kind": "torch", "model": "mlp", "data": "iris", "loss": loss})

        data = problem.load(N, 0)

        assert data.train["features"].dtype == np.float32
        assert data.train["labels"].dtype == data.held_out["labels"].dtype == dtype
        assert problem.objective(data).dimension == (4 + 1) * 100 + (100 + 1) * outputs

    def test_learns_numbers(self) -> None:
        brightness = images()["features"].mean(axis=(1, 2)) / 255
        network = objective("mlp", "mse", labels=brightness.astype(np.float32))
        x = start(network)
        before = network.evaluate(x)

        for _ in range(20):
            x -= 0.05 * network.gradients(x, np.arange(N)).mean(axis=0)

        assert before.keys() == {"loss", "held_out_loss", "r2", "rmse"}
        assert network.loss(x) < before["loss"] / 4


@pytest.mark.parametrize(
    ("model", "code", "fact"),
    [
        ("batch_norm_without_statistics", "conflict", "remove track_running_stats=False"),
        ("centers_batches", "conflict", "mixes the samples of a batch in evaluation mode"),
        ("counts_all_batches", "conflict", "changes its buffer batches"),
        ("two_outputs", "mismatch", "(2, 2)"),
        ("returns_tuple", "mismatch", "tuple"),
        ("large_images", "failed", "its inputs' device (addmm: mat1 and mat2 shapes"),
        ("large_images", "failed", "of shape (2, 1, 8, 8) on cpu; it must accept this shape"),
        ("nothing_to_train", "missing", "trainable"),
        ("with_argument", "failed", "missing 1 required positional argument"),
        ("no_module", "wrong-type", "'a network'"),
        ("conv-net", "unknown-name", "FILE.py:FUNCTION, cnn, mlp"),
    ],
)
def test_refuses_a_module(model: str, code: ErrorCode, fact: str) -> None:
    with raises(code, "model") as caught:
        objective(model)

    assert fact in str(caught.value)


def test_cnn_refuses_rows_of_numbers() -> None:
    with raises("mismatch", "model"):
        objective("cnn", features=np.zeros((30, 7), np.float32))


@pytest.mark.parametrize(
    ("loss", "code"),
    [
        ("loss_of_each_sample", "wrong-type"),
        ("failing_loss", "failed"),
        ("loss_of_numbers", "failed"),
        ("mse", "failed"),
    ],
)
def test_refuses_a_loss(loss: str, code: ErrorCode) -> None:
    with raises(code, "loss"):
        objective(loss=loss)


@pytest.mark.parametrize(
    ("name", "array", "code"),
    [("features", np.zeros((0, 8, 8)), "mismatch"), ("labels", np.full(30, -100), "invalid-value")],
)
def test_refuses_malformed_arrays(name: str, array: NDArray[Any], code: ErrorCode) -> None:
    with raises(code, name):
        objective("tiny", "cross-entropy", **{name: array})


def test_mean_squared_error_refuses_names(tmp_path: Path) -> None:
    (tmp_path / "pets.csv").write_text("weight,label\n4,cat\n9,dog\n")
    table = {"kind": "torch", "data": str(tmp_path / "pets.csv"), "loss": "mse"}

    with raises("wrong-type", "data"):
        PROBLEMS.read(table).load(1, 0)


def test_own_loss() -> None:
    plain = objective()
    smoothed = objective(loss="smoothed")

    assert smoothed.loss(start(plain)) != plain.loss(start(plain))


@pytest.mark.parametrize(
    ("inputs", "activations", "size"),
    [(8, 700, 2048), (96, 4000, 1024), (784, 2**16, 128), (2**17, 10, 128), (128, 2**24, 4)],
)
def test_gives_a_small_model_large_micro_batches(inputs: int, activations: int, size: int) -> None:
    """A pass has a fixed cost, which made a small model three times as slow with 128 samples."""
    from comlad.problems._pytorch.objective import _default_chunk_size

    assert _default_chunk_size(inputs, activations) == size
