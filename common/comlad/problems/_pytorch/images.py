"""The objective of a pretrained vision model, with its head and image preprocessing."""

import inspect
import json
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F

from comlad.config import is_reference
from comlad.datasets import Data
from comlad.errors import ConfigError
from comlad.problems._neural_network import setting_error
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Vector
from comlad.problems._pytorch.huggingface import (
    head_parameters,
    load_module,
    save_full_model,
    with_lora,
    without_adapters,
)
from comlad.problems._pytorch.labels import LabelObjective

# Pillow's resampling constants, which transformers uses.
_RESAMPLE = {"bilinear": 2, "bicubic": 3}
_PROCESSOR = "preprocessor_config.json"


@dataclass(frozen=True, slots=True)
class _Preprocessing:
    """Resizes images with pixels in [0, 1], and normalizes each channel."""

    size: tuple[int, ...] | None  # the height and width; None disables resizing
    mean: tuple[float, ...]
    std: tuple[float, ...]
    interpolation: str
    interpolates_positions: bool = False  # the model must resize its position embeddings

    def __call__(self, images: Any) -> Any:
        if self.size not in (None, tuple(images.shape[2:])):
            images = F.interpolate(images, self.size, mode=self.interpolation, antialias=True)
        mean, std = (images.new_tensor(x)[:, None, None] for x in (self.mean, self.std))
        return (images.clamp(0, 1) - mean) / std  # broadcasts grayscale to all channels

    def to_json(self) -> dict[str, Any]:
        """The configuration of an equivalent transformers image processor."""
        size = {"size": {"height": self.size[0], "width": self.size[1]}} if self.size else {}
        return size | {
            "image_processor_type": "ViTImageProcessor",
            "do_convert_rgb": len(self.mean) == 3,
            "do_resize": bool(size),
            "resample": _RESAMPLE[self.interpolation],
            "image_mean": self.mean,
            "image_std": self.std,
        }


class ImageObjective(LabelObjective):
    """The cross-entropy of a transformers or timm model."""

    evaluation_samples = 1000
    _problem: Pretrained

    def __init__(self, data: Data, problem: Pretrained, image_size: int | None) -> None:
        for part in (data.train, data.held_out):
            if "features" in part:
                _check_images(part["features"])
        self._image_size = image_size
        super().__init__(data, problem, "cross-entropy")

    def export(self, model: Vector, directory: Path) -> bool:
        with self._evaluating(model) as replica:
            # An adapter alone would not tell `from_pretrained` the size of the new head.
            module = without_adapters(deepcopy(replica.module))
        steps: _Preprocessing = module.comlad_preprocessing
        names = list((self.encoding and self.encoding.classes) or ())
        if (timm_config := _timm_configuration(module)) is not None:
            input_size = (len(steps.mean), *(steps.size or ()))
            timm_config |= {"input_size": input_size, "label_names": names}
            timm_config |= {"crop_pct": 1.0, "crop_mode": "squash", "num_classes": self._classes}
            for key in ("test_input_size", "test_crop_pct"):
                timm_config.pop(key, None)
        if hasattr(module, "save_pretrained"):
            module.config.id2label = dict(enumerate(names))
            module.config.label2id = {name: code for code, name in enumerate(names)}
            save_full_model(module, directory)
            if timm_config is None:
                (directory / _PROCESSOR).write_text(json.dumps(steps.to_json(), indent=2), "utf-8")
        elif timm_config is not None:
            _save_timm(module, names, directory)
        return directory.exists()

    def _build(self) -> Any:
        problem = self._problem
        module = load_module(problem, "AutoModelForImageClassification", self._classes)
        if is_reference(problem.model):
            _fit_head(module, self._classes or 1)
        module.comlad_preprocessing = _preprocessing(module, problem.model, self._image_size)
        if problem.lora is None:
            return module
        head = head_parameters(module)
        module = with_lora(module, problem.lora)
        for parameter in head.values():
            parameter.requires_grad_()
        return module

    def _logits(self, module: Any, inputs: Any, **options: Any) -> Any:
        steps: _Preprocessing = module.comlad_preprocessing
        if steps.interpolates_positions:
            options["interpolate_pos_encoding"] = True
        return super()._logits(module, steps(inputs), **options)


def _save_timm(module: Any, names: list[str], directory: Path) -> None:
    from timm.models import save_for_hf

    save_for_hf(module, directory, {"label_names": names}, safe_serialization=True)
    config = json.loads((file := directory / "config.json").read_bytes())
    # The file contains num_classes twice, and transformers would pass both to timm.
    config.get("model_args", {}).pop("num_classes", None)
    file.write_text(json.dumps(config, indent=2), "utf-8")


def _check_images(images: Any) -> None:
    if images.ndim not in (3, 4) or not images.size:
        message = f"the model expects images, but samples have shape {images.shape[1:]}"
        raise ConfigError(message, key="data", code="mismatch")
    if images.dtype != np.uint8 and not 0 <= images.min() <= images.max() <= 1:
        message = f"pixel values range from {images.min():g} to {images.max():g}"
        raise ConfigError(f"{message}; use uint8, or unnormalized values in [0, 1]", key="data")


def _fit_head(module: Any, classes: int) -> None:
    """Replace the head of a custom model if it has the wrong number of classes."""
    inner = getattr(module, "timm_model", module)
    dtype = next(module.parameters()).dtype
    if hasattr(inner, "reset_classifier"):
        if inner.num_classes != classes:
            inner.reset_classifier(classes)
            for parameter in head_parameters(module).values():
                parameter.data = parameter.data.to(dtype)
    elif hasattr(module, "config"):
        head = head_parameters(module)
        before = module.config.num_labels
        for name, part in list(module.named_modules()):
            if f"{name}.weight" in head and getattr(part, "out_features", 0) == before != classes:
                module.set_submodule(name, torch.nn.Linear(part.in_features, classes, dtype=dtype))


def _timm_configuration(module: Any) -> dict[str, Any] | None:
    """The `pretrained_cfg` of a timm model, which transformers may have wrapped."""
    return getattr(getattr(module, "config", module), "pretrained_cfg", None)


def _preprocessing(module: Any, name: str, image_size: int | None) -> _Preprocessing:
    """The model's image preprocessing; without an image processor, pixels stay in [0, 1]."""
    chosen = _pair(image_size)
    if timm_config := _timm_configuration(module):
        first = next((x for x in module.modules() if isinstance(x, torch.nn.Conv2d)), None)
        if first is not None and first.in_channels == 1:  # in_chans=1 keeps the three RGB means
            timm_config |= {key: (float(np.mean(timm_config[key])),) for key in ("mean", "std")}
        mode = "bicubic" if timm_config.get("interpolation") == "bicubic" else "bilinear"
        size = chosen or tuple(timm_config["input_size"][1:])
        return _Preprocessing(size, tuple(timm_config["mean"]), tuple(timm_config["std"]), mode)
    config = getattr(module, "config", None)
    table = _processor_table(module, name)
    mean, std = np.outer([0.0, 1.0], np.ones(getattr(config, "num_channels", 1)))
    if table.get("do_normalize", bool(table)):
        mean = mean + table["image_mean"]
        std = std * table["image_std"]
    native = _pair(getattr(config, "image_size", None))
    chosen = chosen or _pair(table.get("crop_size" if table.get("do_center_crop") else "size"))
    can_interpolate = "interpolate_pos_encoding" in inspect.signature(module.forward).parameters
    return _Preprocessing(
        chosen or native,
        tuple(mean.tolist()),
        tuple(std.tolist()),
        "bicubic" if table.get("resample") == _RESAMPLE["bicubic"] else "bilinear",
        can_interpolate and chosen not in (None, native),
    )


def _processor_table(module: Any, name: str) -> dict[str, Any]:
    """The image processor configuration among the model's files; empty if there is none."""
    if not (source := getattr(module, "name_or_path", "")):
        return {}
    from transformers import ImageProcessingMixin

    if Path(source).is_dir() and not Path(source, _PROCESSOR).exists():
        return {}
    table: dict[str, Any] = ImageProcessingMixin.get_image_processor_dict(source)[0]
    is_plain = (
        table.get("do_rescale", True)
        and np.isclose(table.get("rescale_factor", 1 / 255), 1 / 255)
        and not any(map(table.get, ("do_flip_channel_order", "rescale_offset", "include_top")))
        and (not table.get("do_normalize", True) or {"image_mean", "image_std"} <= table.keys())
    )
    if not is_plain:
        raise setting_error("model", name, 'has an unsupported image processor; use kind = "torch"')
    return table


def _pair(size: Any) -> tuple[int, ...] | None:
    """Convert any of transformers' size formats to (height, width)."""
    if isinstance(size, dict):
        size = size.get("shortest_edge") or (size["height"], size["width"])
    return (size, size) if isinstance(size, int) else size and tuple(size)
