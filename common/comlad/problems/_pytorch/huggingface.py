"""Load, adapt and save models with transformers, peft and timm, which are imported on demand."""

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
from comlad.errors import listed
from comlad.problems._neural_network import blaming, setting_error
from comlad.problems._pretrained import Lora, Pretrained, check_model_files
from comlad.problems._pytorch.network import new_module

_LOCAL = {"local_files_only": True, "trust_remote_code": False}
# A model whose files are at least this large stays in bfloat16.
_LARGE_BYTES = 10**9
# Mamba reads the weights of these layers without calling them, which would bypass an adapter.
_MAMBA_BYPASSES = "dt_proj", "out_proj"


def load_module(problem: Pretrained, auto_class: str, classes: int | None = None) -> Any:
    """Load the module that the key `model` names, without adapters.

    The transformers class `auto_class` loads the files. Given the number of `classes`, the head may
    be newly initialized; otherwise the files must contain all weights.
    """
    name = problem.model
    dtype = problem.dtype and getattr(torch, problem.dtype)
    if is_reference(name):
        module = new_module(name, loaded_function(name))
        for parameter in module.parameters():  # buffers keep their dtype
            if dtype and parameter.is_floating_point() and parameter.element_size() > 1:
                parameter.data = parameter.data.to(dtype)
        if not problem.dropout:
            _checkpoint_in_any_mode(module)
        return module
    import transformers

    check_model_files(name, directory := problem.files()["model"])
    with _loading("model", name, auto_class):
        head = {} if classes is None else {"num_labels": classes}
        config = transformers.AutoConfig.from_pretrained(directory, **head, **_LOCAL)
        # Most CPUs are many times slower in bfloat16, and small gradients become 0 in float16.
        # Decide by the files, so that all hosts agree.
        size = sum(path.stat().st_size for path in directory.glob("model*.safetensors"))
        keeps_dtype = config.dtype == torch.bfloat16 and size >= _LARGE_BYTES
        module, report = getattr(transformers, auto_class).from_pretrained(
            directory,
            config=config,
            dtype=dtype or (config.dtype if keeps_dtype else torch.float32),
            use_safetensors=True,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
            **_LOCAL,
        )
    uninitialized = {*report["missing_keys"], *(key for key, *_ in report["mismatched_keys"])}
    uninitialized -= {*head_parameters(module)} if classes else set()
    if uninitialized:
        reason = f"lacks weights that {auto_class} requires: {listed(sorted(uninitialized))}"
        raise setting_error("model", name, reason, "missing")
    return module


def _checkpoint_in_any_mode(module: Any) -> None:
    """Keep gradient checkpointing on in evaluation mode, which is used to disable dropout."""
    for part in module.modules():
        is_layer = any(x.__name__ == "GradientCheckpointingLayer" for x in type(part).__mro__)
        if is_layer and part.gradient_checkpointing:
            part.forward = partial(checkpoint, part.forward, use_reentrant=False)


def load_tokenizer(problem: Pretrained) -> Any:
    """Load the tokenizer from `tokenizer`, or otherwise from `model`; None if there is none."""
    files = problem.files()
    directory = files.get("tokenizer", files.get("model"))
    # Without a vocabulary file, transformers would silently create an empty tokenizer.
    patterns = "tokenizer.json", "vocab.*", "*.model"
    if directory is None or not any(any(directory.glob(each)) for each in patterns):
        if "tokenizer" in files:
            raise setting_error("tokenizer", str(directory), "has no vocabulary file", "missing")
        return None
    return _tokenizer(directory, problem.sha256)


@lru_cache(2)
def _tokenizer(directory: Path, _digest: str | None) -> Any:
    from transformers import AutoTokenizer

    with _loading("tokenizer", str(directory), "AutoTokenizer"):
        return AutoTokenizer.from_pretrained(directory, **_LOCAL)


def head_parameters(module: Any) -> dict[str, Any]:
    """The parameters of the layers that compute a model's logits, by name."""
    inner = getattr(module, "timm_model", module)
    if hasattr(inner, "get_classifier"):
        found = inner.get_classifier()
        heads = list(found) if isinstance(found, tuple) else [found]
    else:
        heads = [part for name, part in module.named_children() if "classifier" in name]
        heads = heads or [x for x in module.modules() if isinstance(x, torch.nn.Linear)][-1:]
    ids = {id(parameter) for head in heads for parameter in head.parameters()}
    named = module.named_parameters(remove_duplicate=False)
    return {name: parameter for name, parameter in named if id(parameter) in ids}


def with_lora(module: Any, lora: Lora | None, task: str | None = None) -> Any:
    """Add adapters and freeze all other parameters; `task` is a peft task type."""
    if lora is None:
        return module
    import peft
    from peft.utils import TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING as DEFAULTS

    layers = _adaptable_layers(module)
    architecture = getattr(getattr(module, "config", None), "model_type", None)
    chosen = lora.targets or DEFAULTS.get(architecture, "all")
    targets = layers if chosen == "all" else list(chosen)
    names = [f".{name}" for name, _ in module.named_modules()]
    # peft ignores a name that matches nothing, as long as another one matches.
    if unknown := [x for x in targets if not any(name.endswith(f".{x}") for name in names)]:
        known = listed(sorted({name.rpartition(".")[2] for name in layers}))
        if lora.targets:
            reason = f"match no layer of the model; choose from {known}"
            raise setting_error("lora.targets", unknown, reason, "unknown-name")
        targets = layers
    # Merging an adapter into a tied weight would also change the layer that shares it.
    named = dict(module.named_parameters(remove_duplicate=False))
    uses = Counter(map(id, named.values()))
    ends = tuple(f".{x}.weight" for x in targets)
    tied = [name for name, x in named.items() if uses[id(x)] > 1 and f".{name}".endswith(ends)]
    requirement = "must not include tied weights"
    hint = f"{listed(tied)} is tied to another layer"
    require(not tied, "lora.targets", targets, requirement, hint, code="conflict")
    grouped = [k for k, x in module.named_modules() if getattr(x, "groups", 1) != 1]
    grouped = [name for name in grouped if f".{name}.weight".endswith(ends)]
    requirement = "must not include grouped convolutions"
    hint = f'use "all", or omit {listed(grouped)}'
    require(not grouped, "lora.targets", targets, requirement, hint, code="conflict")
    alpha = lora.alpha or 2 * lora.rank
    config = peft.LoraConfig(r=lora.rank, lora_alpha=alpha, target_modules=targets, task_type=task)
    with _loading("lora", write_fields(lora), "peft"), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft corrects it automatically
        try:
            module = peft.get_peft_model(module, config)
        except ValueError as error:
            raise ValueError(str(error).replace("target_modules", "lora.targets")) from error
    for part in module.modules():  # MobileNets compute their padding from these attributes
        if isinstance(layer := getattr(part, "base_layer", None), torch.nn.Conv2d):
            vars(part).update({x: getattr(layer, x) for x in ("kernel_size", "stride", "dilation")})
    return module


def without_adapters(module: Any) -> Any:
    """A copy of a peft model with its adapters merged; any other module is returned unchanged."""
    if not hasattr(module, "merge_and_unload"):
        return module
    merged = deepcopy(module)
    if not getattr(module, "is_quantized", False):
        merged.float()  # in bfloat16, most of the adapter would be lost to rounding
    return merged.merge_and_unload()


def save_full_model(module: Any, directory: Path) -> None:
    """Write a model with all its weights, for `from_pretrained`."""
    is_quantized = getattr(module, "is_quantized", False)  # merging would round the adapter away
    with _quiet():
        (module if is_quantized else without_adapters(module)).save_pretrained(directory)


def _adaptable_layers(module: Any) -> list[str]:
    """The names of the linear and convolutional layers, excluding the head."""
    head = head_parameters(module)
    mixers = [name for name, part in module.named_modules() if hasattr(part, "A_log")]
    bypassed = {f"{mixer}.{name}" for mixer in mixers for name in _MAMBA_BYPASSES}
    return [
        name
        for name, part in module.named_modules()
        if isinstance(part, torch.nn.Linear | torch.nn.Conv2d) or type(part).__name__ == "Conv1D"
        if getattr(part, "groups", 1) == 1 and f"{name}.weight" not in head and name not in bypassed
    ]


@contextmanager
def _loading(key: str, value: object, loader: str) -> Iterator[None]:
    with blaming(key, value, f"cannot be loaded by {loader}", "unreadable"), _quiet():
        yield


@contextmanager
def _quiet() -> Iterator[None]:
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
