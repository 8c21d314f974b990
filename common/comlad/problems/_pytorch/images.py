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
from comlad.errors import ConfigError
from comlad.problems._interface import Vector
from comlad.problems._neural_network import setting_error
from comlad.problems._pretrained import Pretrained
from comlad.problems._pytorch.huggingface import (
    head_parameters,
    load_module,
    save_full_model,
    with_lora,
    without_adapters,
)
from comlad.problems._pytorch.labels import LabelObjective
from comlad.problems.datasets import Data

# Pillow's resampling constants, which transformers uses.
_RESAMPLE = {"bilinear": 2, "bicubic": 3}
_PROCESSOR = "preprocessor_config.json"
# Options of an image processor that `_Preprocessing` cannot reproduce.
_UNSUPPORTED_OPTIONS = ("do_flip_channel_order", "rescale_offset", "include_top")


@dataclass(frozen=True, slots=True)
class _Preprocessing:
    """Resizes images with pixels in [0, 1], and normalizes each channel.

    It is called with a tensor of shape (batch, channels, height, width).
    """

    size: tuple[int, ...] | None  # the height and width; None disables resizing
    mean: tuple[float, ...]
    std: tuple[float, ...]
    interpolation: str
    interpolates_positions: bool = False  # the model must resize its position embeddings

    def __call__(self, images: Any) -> Any:
        if self.size is not None and self.size != tuple(images.shape[2:]):
            images = F.interpolate(images, self.size, mode=self.interpolation, antialias=True)
        mean = images.new_tensor(self.mean)[:, None, None]
        std = images.new_tensor(self.std)[:, None, None]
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
    """The objective of `Vision`: the cross-entropy of a transformers or timm classifier.

    Args:
        data: Images with uint8 pixels or pixels in [0, 1], and their classes.
        problem: The settings of the model.
        image_size: The side length to which images are resized, or None for the model's own size.
    """

    evaluation_samples = 1000
    held_out_metrics = (*LabelObjective.held_out_metrics, "accuracy")
    _problem: Pretrained

    def __init__(self, data: Data, problem: Pretrained, image_size: int | None) -> None:
        for part in (data.train, data.held_out):
            if "features" in part:
                _check_images(part["features"])
        self._image_size = image_size
        super().__init__(data, problem, "cross-entropy")

    def export(self, model: Vector, directory: Path) -> bool:
        """Save the model with merged adapters, its class names and its preprocessing."""
        with self._borrow_for_evaluation(model) as module_copy:
            # An adapter alone would not tell `from_pretrained` the size of the new head.
            module = without_adapters(deepcopy(module_copy.module))
        preprocessing: _Preprocessing = module.comlad_preprocessing
        class_names = []
        if self.encoding and self.encoding.classes:
            class_names = list(self.encoding.classes)

        timm_config = _timm_configuration(module)
        if timm_config is not None:
            channels = len(preprocessing.mean)
            timm_config.update(
                input_size=(channels, *(preprocessing.size or ())),
                label_names=class_names,
                crop_pct=1.0,  # training resized the images without cropping
                crop_mode="squash",
                num_classes=self._class_count,
            )
            for key in ("test_input_size", "test_crop_pct"):
                timm_config.pop(key, None)

        if hasattr(module, "save_pretrained"):
            module.config.id2label = dict(enumerate(class_names))
            module.config.label2id = {name: index for index, name in enumerate(class_names)}
            save_full_model(module, directory)
            if timm_config is None:
                processor = json.dumps(preprocessing.to_json(), indent=2)
                (directory / _PROCESSOR).write_text(processor, "utf-8")
        elif timm_config is not None:
            _save_timm(module, class_names, directory)
        return directory.exists()

    def _build_module(self) -> Any:
        problem = self._problem
        module = load_module(problem, "AutoModelForImageClassification", self._class_count)
        if is_reference(problem.model):
            _fit_head(module, self._class_count or 1)
        module.comlad_preprocessing = _preprocessing(module, problem.model, self._image_size)
        if problem.lora is None:
            return module

        head = head_parameters(module)
        module = with_lora(module, problem.lora)
        for parameter in head.values():  # peft has frozen the head, but it must be trained
            parameter.requires_grad_()
        return module

    def _logits(self, module: Any, inputs: Any, **options: Any) -> Any:
        preprocessing: _Preprocessing = module.comlad_preprocessing
        if preprocessing.interpolates_positions:
            options["interpolate_pos_encoding"] = True
        return super()._logits(module, preprocessing(inputs), **options)


def _save_timm(module: Any, names: list[str], directory: Path) -> None:
    from timm.models import save_for_hf

    save_for_hf(module, directory, {"label_names": names}, safe_serialization=True)
    file = directory / "config.json"
    config = json.loads(file.read_bytes())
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
        old_classes = module.config.num_labels
        if old_classes == classes:
            return
        for name, layer in list(module.named_modules()):
            if f"{name}.weight" in head and getattr(layer, "out_features", 0) == old_classes:
                new_layer = torch.nn.Linear(layer.in_features, classes, dtype=dtype)
                module.set_submodule(name, new_layer)


def _timm_configuration(module: Any) -> dict[str, Any] | None:
    """The `pretrained_cfg` of a timm model, which transformers may have wrapped."""
    holder = getattr(module, "config", module)
    return getattr(holder, "pretrained_cfg", None)


def _preprocessing(module: Any, name: str, image_size: int | None) -> _Preprocessing:
    """The model's image preprocessing; without an image processor, pixels stay in [0, 1]."""
    size = _height_and_width(image_size)
    if timm_config := _timm_configuration(module):
        return _timm_preprocessing(module, timm_config, size)

    config = getattr(module, "config", None)
    table = _processor_table(module, name)
    channels = getattr(config, "num_channels", 1)
    mean = np.zeros(channels)
    std = np.ones(channels)
    if table and table.get("do_normalize", True):
        # The table may have one number for all channels, or one for each.
        mean = mean + table["image_mean"]
        std = std * table["image_std"]

    native_size = _height_and_width(getattr(config, "image_size", None))
    if size is None:
        size_key = "crop_size" if table.get("do_center_crop") else "size"
        size = _height_and_width(table.get(size_key))
    is_resized = size is not None and size != native_size
    can_interpolate = "interpolate_pos_encoding" in inspect.signature(module.forward).parameters
    is_bicubic = table.get("resample") == _RESAMPLE["bicubic"]
    return _Preprocessing(
        size=size or native_size,
        mean=tuple(mean.tolist()),
        std=tuple(std.tolist()),
        interpolation="bicubic" if is_bicubic else "bilinear",
        interpolates_positions=can_interpolate and is_resized,
    )


def _timm_preprocessing(
    module: Any, timm_config: dict[str, Any], size: tuple[int, ...] | None
) -> _Preprocessing:
    """The preprocessing of a timm model; corrects `timm_config` for a grayscale model."""
    convolutions = [layer for layer in module.modules() if isinstance(layer, torch.nn.Conv2d)]
    if convolutions and convolutions[0].in_channels == 1:
        # With in_chans=1, timm still keeps the statistics of three channels.
        for key in ("mean", "std"):
            timm_config[key] = (float(np.mean(timm_config[key])),)

    is_bicubic = timm_config.get("interpolation") == "bicubic"
    return _Preprocessing(
        size=size or tuple(timm_config["input_size"][1:]),
        mean=tuple(timm_config["mean"]),
        std=tuple(timm_config["std"]),
        interpolation="bicubic" if is_bicubic else "bilinear",
    )


def _processor_table(module: Any, name: str) -> dict[str, Any]:
    """The image processor configuration among the model's files; empty if there is none."""
    source = getattr(module, "name_or_path", "")
    if not source:
        return {}
    from transformers import ImageProcessingMixin

    if Path(source).is_dir() and not Path(source, _PROCESSOR).exists():
        return {}
    table: dict[str, Any] = ImageProcessingMixin.get_image_processor_dict(source)[0]
    if not _is_supported_processor(table):
        raise setting_error("model", name, 'has an unsupported image processor; use kind = "torch"')
    return table


def _is_supported_processor(table: dict[str, Any]) -> bool:
    """Return True if an image processor scales pixels to [0, 1] and at most normalizes them."""
    if not table.get("do_rescale", True):
        return False
    if not np.isclose(table.get("rescale_factor", 1 / 255), 1 / 255):
        return False
    if any(table.get(option) for option in _UNSUPPORTED_OPTIONS):
        return False
    if table.get("do_normalize", True):
        return "image_mean" in table and "image_std" in table
    return True


def _height_and_width(size: Any) -> tuple[int, ...] | None:
    """Convert any of transformers' size formats to (height, width)."""
    if isinstance(size, dict):
        size = size.get("shortest_edge") or (size["height"], size["width"])
    if size is None:
        return None
    if isinstance(size, int):
        return size, size
    return tuple(size)
