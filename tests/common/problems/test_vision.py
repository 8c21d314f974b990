"""Vision models: their own libraries load the results, and compute the same logits."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S
from support.expected_errors import raises
from support.parity import compare_engines, run_simulated

from comlad.errors import ConfigError
from comlad.experiment import read_experiment
from comlad.rounds import Audit
from comlad_lab.prediction import load_model
from comlad_server.setup import prepare, read_start_buffers, with_device_data

FILE = Path(__file__).parents[2] / "scripts/tiny_models.py"
IMAGES = np.random.default_rng(0).integers(40, 216, size=(12, 8, 10, 3)).astype(np.uint8)
CLASSES = ["cat", "dog", "owl"]
LORA = {"lora": {"rank": 2}}
RESNET = "timm/resnet18.a1_in1k"


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for device in range(2):
        np.savez(f"{device}.npz", features=IMAGES[device:], labels=(CLASSES * 4)[device:])


def prepared(model: str, **keys: Any) -> Any:
    if model in ("vit", "resnet"):
        from scripts import tiny_models

        tiny_models.save(model, Path(model))
    problem = {"kind": "vision", "model": model, "data": "0.npz", "device": "cpu"}
    tables = {
        "rounds": 3,
        "devices": {"count": 2, "deadline_s": PATIENCE_S},
        "problem": problem | keys,
        "step": {"kind": "adam", "learning_rate": 0.003},
    }
    return prepare(read_experiment(tables, Path.cwd()))


def trained_logits(model: str, **keys: Any) -> Any:
    run = prepared(model, **keys)
    run_simulated(run, Path("out"))
    buffers = read_start_buffers("out", run.method.initial_buffers)
    logits = run.objective.with_buffers(buffers).outputs(np.load("out/model.npy"), IMAGES)
    return pytest.approx(logits, abs=0.02 * float(abs(logits).max()))  # Pillow rounds to bytes


def logits_of_transformers(**options: Any) -> Any:
    from PIL import Image
    from transformers import AutoImageProcessor, AutoModelForImageClassification

    model = AutoModelForImageClassification.from_pretrained("out/fine-tuned")
    assert list(model.config.id2label.values()) == CLASSES
    processor = AutoImageProcessor.from_pretrained("out/fine-tuned")
    inputs = processor(list(map(Image.fromarray, IMAGES)), return_tensors="pt")
    return model(**inputs, **options).logits.detach().numpy()


@pytest.mark.torch
class TestTransformers:
    @pytest.mark.parametrize("keys", [{}, LORA], ids=["whole", "lora"])
    @pytest.mark.parametrize("model", ["vit", "resnet", f"{FILE}:vit"], ids=lambda x: x[-6:])
    def test_result_has_the_same_logits(self, model: str, keys: dict[str, Any]) -> None:
        assert trained_logits(model, **keys) == logits_of_transformers()

    def test_lora_adapts_a_mobilenet(self) -> None:
        from scripts import tiny_models

        tiny_models.save("mobilenet", Path("mobilenet"))

        assert trained_logits("mobilenet", **LORA) == logits_of_transformers()
        with raises("conflict", "problem.lora.targets"):
            prepared("mobilenet", lora={"targets": ["convolution"]})

    def test_takes_images_of_another_size_and_keeps_the_normalisation(self) -> None:
        logits = trained_logits("vit", image_size=8)

        assert logits == logits_of_transformers(interpolate_pos_encoding=True)
        steps = json.loads(Path("out/fine-tuned/preprocessor_config.json").read_text())
        assert (steps["size"]["width"], steps["image_mean"]) == (8, [0.2, 0.4, 0.5])

    def test_lora_trains_the_head_and_batch_norm_keeps_its_statistics(self) -> None:
        from safetensors.numpy import load_file

        trained_logits("resnet", dropout=True, **LORA)

        before, after = (load_file(f"{x}/model.safetensors") for x in ("resnet", "out/fine-tuned"))
        for name in before:
            assert np.array_equal(before[name], after[name]) == ("normalization" in name)
        assert after["classifier.1.bias"].tolist() == np.load("out/model.npy")[-3:].tolist()

    @pytest.mark.parametrize(
        ("keys", "batches"),
        [({}, 3), ({"batch_norm": "frozen"}, 0), (LORA | {"batch_norm": "train"}, 3)],
    )
    def test_batch_norm_trains_unless_it_is_frozen(
        self, keys: dict[str, Any], batches: int, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        from safetensors.numpy import load_file

        monkeypatch.setattr(
            "comlad.problems._pytorch.objective._MAX_CHUNK_SIZE", 2
        )  # must not split

        assert trained_logits("resnet", **keys) == logits_of_transformers()

        before, after = (load_file(f"{x}/model.safetensors") for x in ("resnet", "out/fine-tuned"))
        assert {int(after[x] - before[x]) for x in before if "num_batches" in x} == {batches}
        assert {(after[x] != before[x]).any() for x in before if "running" in x} == {batches > 0}

    def test_frozen_batch_norm_can_be_audited(self) -> None:
        with pytest.raises(ConfigError, match='batch_norm = "frozen"'):
            prepare(replace(prepared("resnet").experiment, audit=Audit()))

        assert prepare(replace(prepared("resnet", batch_norm="frozen").experiment, audit=Audit()))

    def test_loopback_gives_the_results_of_the_simulation(self, tmp_path: Path) -> None:
        run = prepared("resnet", data="devices", test="0.npz", **LORA)

        summary = compare_engines(with_device_data(run, "{device}.npz"), tmp_path, 1)

        assert summary["loss"]["final"] < summary["loss"]["initial"]
        assert load_model("networked").predict("0.npz").metrics["accuracy"] == summary["accuracy"]

    def test_refuses_pixels_on_another_scale(self) -> None:
        np.savez("0.npz", features=IMAGES.astype(float), labels=CLASSES * 4)

        with raises("invalid-value", "problem.data"):
            prepared("vit")


@pytest.mark.timm
@pytest.mark.parametrize("keys", [{}, LORA], ids=["whole", "lora"])
@pytest.mark.parametrize("model", [RESNET, "own.py:resnet"])
def test_timm_loads_the_result_with_the_same_logits(model: str, keys: dict[str, Any]) -> None:
    import timm
    import torch
    from PIL import Image
    from torch.nn.functional import interpolate
    from transformers import AutoImageProcessor, AutoModelForImageClassification

    Path("own.py").write_text(
        f"import timm\ndef resnet(): return timm.create_model('hf-hub:{RESNET}', pretrained=True)"
    )

    logits = trained_logits(model, image_size=32, **keys)

    loaded = timm.create_model("local-dir:out/fine-tuned", pretrained=True).eval()
    config = timm.data.resolve_model_data_config(loaded)
    transform = timm.data.create_transform(**config)
    inputs = torch.stack([transform(Image.fromarray(image)) for image in IMAGES])
    # Trained BatchNorm layers amplify Pillow's rounding, so the logits use unrounded inputs.
    pixels = torch.tensor(IMAGES).permute(0, 3, 1, 2) / 255
    resized = interpolate(pixels, (32, 32), mode=config["interpolation"], antialias=True)
    exact = transform.transforms[-1](resized.clamp(0, 1))
    assert (inputs - exact).abs().mean() < 0.01
    np.testing.assert_allclose(loaded(exact).detach(), logits.expected, atol=1e-3)
    wrapped = AutoModelForImageClassification.from_pretrained("out/fine-tuned")
    processor = AutoImageProcessor.from_pretrained("out/fine-tuned")
    processed = processor(list(map(Image.fromarray, IMAGES)), return_tensors="pt")
    assert list(wrapped.config.id2label.values()) == CLASSES
    np.testing.assert_allclose(processed["pixel_values"], inputs, atol=1e-6)
    np.testing.assert_allclose(wrapped(exact).logits.detach(), logits.expected, atol=1e-3)
