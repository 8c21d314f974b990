"""Load, adapt and save models with transformers and peft, which are imported on demand."""

import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint

from comlad.config import is_reference, loaded_function, require, write_fields
from comlad.errors import join_names
from comlad.problems._neural_network import blaming, setting_error
from comlad.problems._pretrained import Lora, Pretrained, check_model_files
from comlad.problems._pytorch.network import new_module
from comlad.problems._tokenizer_checks import check_vocabulary, stale_path_overrides

_LOCAL_FILES_ONLY = {"local_files_only": True, "trust_remote_code": False}
# A model whose files are at least this large stays in bfloat16.
_LARGE_MODEL_BYTES = 10**9
# Mamba reads the weights of these layers without calling them, which would bypass an adapter.
_MAMBA_BYPASSED_LAYERS = "dt_proj", "out_proj"


def load_module(problem: Pretrained) -> Any:
    """Load the language model that the key `model` names, without adapters.

    Raises:
        ConfigError: The model cannot be loaded, or its files lack required weights.
    """
    if is_reference(problem.model):
        return _load_from_function(problem)
    return _load_from_files(problem)


def _load_from_function(problem: Pretrained) -> Any:
    module = new_module(problem.model, loaded_function(problem.model))
    if problem.dtype:
        dtype = getattr(torch, problem.dtype)
        for parameter in module.parameters():  # buffers keep their dtype
            is_quantized = not parameter.is_floating_point() or parameter.element_size() == 1
            if not is_quantized:
                parameter.data = parameter.data.to(dtype)
    if not problem.dropout:
        _checkpoint_in_any_mode(module)
    return module


def _load_from_files(problem: Pretrained) -> Any:
    import transformers

    name = problem.model
    directory = problem.files()["model"]
    check_model_files(name, directory)
    with _reporting_load_errors("model", name, "AutoModelForCausalLM"):
        config = transformers.AutoConfig.from_pretrained(directory, **_LOCAL_FILES_ONLY)
        module, loading_info = transformers.AutoModelForCausalLM.from_pretrained(
            directory,
            config=config,
            dtype=_choose_dtype(problem, config, directory),
            use_safetensors=True,
            use_kernels=False,  # they are code from the Hub
            ignore_mismatched_sizes=True,
            output_loading_info=True,
            **_LOCAL_FILES_ONLY,
        )

    uninitialized = set(loading_info["missing_keys"])
    uninitialized.update(key for key, *_shapes in loading_info["mismatched_keys"])
    if uninitialized:
        names = join_names(sorted(uninitialized))
        reason = f"lacks weights that AutoModelForCausalLM requires: {names}"
        raise setting_error("model", name, reason, "missing")
    return module


def _choose_dtype(problem: Pretrained, config: Any, directory: Path) -> Any:
    """The dtype in which to load a model's files."""
    if problem.dtype:
        return getattr(torch, problem.dtype)

    # Prefer float32: most CPUs are many times slower in bfloat16, and small gradients become 0 in
    # float16. The exception depends on the file size, not on the host, so that all hosts agree.
    file_bytes = sum(path.stat().st_size for path in directory.glob("model*.safetensors"))
    if config.dtype == torch.bfloat16 and file_bytes >= _LARGE_MODEL_BYTES:
        return torch.bfloat16
    return torch.float32


def _checkpoint_in_any_mode(module: Any) -> None:
    """Keep activation checkpointing on in evaluation mode.

    transformers checkpoints only in training mode, but with [problem] dropout = false, the module
    is trained in evaluation mode.
    """
    for layer in module.modules():
        base_names = [base.__name__ for base in type(layer).__mro__]
        if "GradientCheckpointingLayer" in base_names and layer.gradient_checkpointing:
            layer.forward = partial(checkpoint, layer.forward, use_reentrant=False)


def load_tokenizer(problem: Pretrained) -> Any:
    """Load the tokenizer from `tokenizer`, or otherwise from `model`; None if there is none."""
    files = problem.files()
    directory = files.get("tokenizer", files.get("model"))
    # Without a vocabulary file, transformers would silently create an empty tokenizer.
    if directory is not None and _has_vocabulary(directory):
        return _tokenizer(directory, problem.sha256)
    if "tokenizer" in files:
        raise setting_error("tokenizer", str(directory), "has no vocabulary file", "missing")
    return None


def _has_vocabulary(directory: Path) -> bool:
    patterns = ("tokenizer.json", "vocab.*", "*.model")
    return any(list(directory.glob(pattern)) for pattern in patterns)


@lru_cache(2)
def _tokenizer(directory: Path, _digest: str | None) -> Any:
    """Load a tokenizer. The unused digest invalidates the cache if the files change."""
    from transformers import AutoTokenizer

    check_vocabulary(directory)
    overrides = stale_path_overrides(directory)
    with _reporting_load_errors("tokenizer", str(directory), "AutoTokenizer"):
        return AutoTokenizer.from_pretrained(directory, **overrides, **_LOCAL_FILES_ONLY)


def _head_parameters(module: Any) -> dict[str, Any]:
    """The parameters of the layers that compute a model's logits, by name."""
    head_ids: set[int] = set()
    for layer in _head_layers(module):
        head_ids.update(id(parameter) for parameter in layer.parameters())
    named = module.named_parameters(remove_duplicate=False)
    return {name: parameter for name, parameter in named if id(parameter) in head_ids}


def _head_layers(module: Any) -> list[Any]:
    classifiers = [layer for name, layer in module.named_children() if "classifier" in name]
    if classifiers:
        return classifiers
    linear_layers = [layer for layer in module.modules() if isinstance(layer, torch.nn.Linear)]
    return linear_layers[-1:]


def with_lora(module: Any, lora: Lora | None, task: str | None) -> Any:
    """Add adapters and freeze all other parameters; `task` is a peft task type.

    Raises:
        ConfigError: `lora.targets` names a layer that does not exist or cannot be adapted.
    """
    if lora is None:
        return module
    import peft

    targets = _lora_targets(module, lora)
    _check_lora_targets(module, targets)
    alpha = lora.alpha or 2 * lora.rank
    config = peft.LoraConfig(r=lora.rank, lora_alpha=alpha, target_modules=targets, task_type=task)
    with _reporting_load_errors("lora", write_fields(lora), "peft"), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft corrects it automatically
        try:
            module = peft.get_peft_model(module, config)
        except ValueError as error:
            raise ValueError(str(error).replace("target_modules", "lora.targets")) from error
    return module


def _lora_targets(module: Any, lora: Lora) -> list[str]:
    """The layers to adapt, each as its dotted name or the last components of that name."""
    from peft.utils import TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING as DEFAULTS

    adaptable = _adaptable_layers(module)
    config = getattr(module, "config", None)
    architecture = getattr(config, "model_type", None)
    requested = lora.targets or DEFAULTS.get(architecture, "all")
    targets = adaptable if requested == "all" else list(requested)

    # peft ignores a name that matches nothing, as long as another one matches.
    layer_names = [f".{name}" for name, _ in module.named_modules()]
    unknown = [
        target for target in targets if not any(name.endswith(f".{target}") for name in layer_names)
    ]
    if not unknown:
        return targets
    if not lora.targets:  # peft's defaults do not fit this variant of the architecture
        return adaptable

    short_names = {name.split(".")[-1] for name in adaptable}
    reason = f"match no layer of the model; choose from {join_names(sorted(short_names))}"
    raise setting_error("lora.targets", unknown, reason, "unknown-name")


def _check_lora_targets(module: Any, targets: list[str]) -> None:
    """Raise ConfigError if a target has tied weights or is a grouped convolution."""
    weight_suffixes = tuple(f".{target}.weight" for target in targets)

    def is_adapted(parameter_name: str) -> bool:
        return f".{parameter_name}".endswith(weight_suffixes)

    # Merging an adapter into a tied weight would also change the layer that shares it.
    parameters = dict(module.named_parameters(remove_duplicate=False))
    use_counts = Counter(id(parameter) for parameter in parameters.values())
    shared = [name for name, parameter in parameters.items() if use_counts[id(parameter)] > 1]
    tied = [name for name in shared if is_adapted(name)]
    requirement = "must not include tied weights"
    hint = f"{join_names(tied)} is tied to another layer"
    require(not tied, "lora.targets", targets, requirement, hint, code="conflict")

    grouped = [
        name
        for name, layer in module.named_modules()
        if _is_grouped(layer) and is_adapted(f"{name}.weight")
    ]
    requirement = "must not include grouped convolutions"
    hint = f'use "all", or omit {join_names(grouped)}'
    require(not grouped, "lora.targets", targets, requirement, hint, code="conflict")


def save_full_model(module: Any, directory: Path) -> None:
    """Write a model with all its weights, for `from_pretrained`."""
    # A quantized model keeps its adapter separate, because merging would round the adapter away.
    is_quantized = getattr(module, "is_quantized", False)
    with _silence_transformers():
        if hasattr(module, "merge_and_unload") and not is_quantized:
            # In bfloat16, most of the adapter would be lost to rounding.
            module = deepcopy(module).float().merge_and_unload()
        module.save_pretrained(directory)


def _adaptable_layers(module: Any) -> list[str]:
    """The names of the linear and convolutional layers, excluding the head."""
    head = _head_parameters(module)
    bypassed: set[str] = set()
    for name, layer in module.named_modules():
        is_mamba_mixer = hasattr(layer, "A_log")
        if is_mamba_mixer:
            bypassed.update(f"{name}.{child}" for child in _MAMBA_BYPASSED_LAYERS)

    names = []
    for name, layer in module.named_modules():
        is_gpt2_linear = type(layer).__name__ == "Conv1D"
        is_supported = isinstance(layer, torch.nn.Linear | torch.nn.Conv2d) or is_gpt2_linear
        if not is_supported or _is_grouped(layer):
            continue
        if f"{name}.weight" not in head and name not in bypassed:
            names.append(name)
    return names


def _is_grouped(layer: Any) -> bool:
    return bool(getattr(layer, "groups", 1) != 1)


@contextmanager
def _reporting_load_errors(key: str, value: object, loader: str) -> Iterator[None]:
    with (
        blaming(key, value, f"cannot be loaded by {loader}", "unreadable"),
        _silence_transformers(),
    ):
        yield


@contextmanager
def _silence_transformers() -> Iterator[None]:
    """Hide transformers' progress bars and its weight report, which `load_module` checks itself."""
    from transformers.utils import logging

    level = logging.get_verbosity()
    had_bars = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if had_bars:
            logging.enable_progress_bar()
