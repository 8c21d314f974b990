"""Load, adapt and save models with transformers, peft and timm, each imported where it is used."""

import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch

from comlad.config import invalid, is_reference, loaded_function, require
from comlad.datasets import listed
from comlad.problems._model_files import check_model_files
from comlad.problems._pretrained import Lora, Pretrained
from comlad.problems._pytorch.network import first_line, new_module

_LOCAL = {"local_files_only": True, "trust_remote_code": False}
# The size of the files from which a model stays in bfloat16.
_LARGE_BYTES = 10**9


def load_module(problem: Pretrained, auto_class: str, classes: int | None = None) -> Any:
    """The module that the key `model` names, without adapters.

    Args:
        problem: The keys.
        auto_class: The class of transformers that loads files.
        classes: The outputs of the head, which may be new; None: the files have all weights.

    Raises:
        ConfigError: The files are not those of such a model.
    """
    name, dtype = problem.model, problem.dtype and getattr(torch, problem.dtype)
    if is_reference(name):
        module = new_module(name, loaded_function(name))
        for parameter in module.parameters():  # not buffers, such as frequencies of positions
            if dtype and parameter.is_floating_point() and parameter.element_size() > 1:
                parameter.data = parameter.data.to(dtype)
        return module
    import transformers

    check_model_files(name, directory := problem.files()["model"])
    with _loading("model", name, auto_class):
        head = {} if classes is None else {"num_labels": classes}
        config = transformers.AutoConfig.from_pretrained(directory, **head, **_LOCAL)
        module, report = getattr(transformers, auto_class).from_pretrained(
            directory,
            config=config,
            dtype=dtype or _default_type(config.dtype, directory),
            use_safetensors=True,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
            **_LOCAL,
        )
    random = {*report["missing_keys"], *(key for key, *_ in report["mismatched_keys"])}
    random -= {*head_parameters(module)} if classes else set()
    requirement = f"lacks the weights {listed(sorted(random))}: must be a model for {auto_class}"
    require(not random, "model", name, requirement)
    return module


def load_tokenizer(problem: Pretrained) -> Any:
    """The tokenizer of the key `tokenizer`, or else `model`; None if there is none."""
    files = problem.files()
    directory = files.get("tokenizer", files.get("model"))
    # Of a directory without a vocabulary, transformers makes an empty tokenizer.
    patterns = "tokenizer.json", "vocab.*", "*.model"
    if directory is None or not any(any(directory.glob(each)) for each in patterns):
        require("tokenizer" not in files, "tokenizer", str(directory), "must have a vocabulary")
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
    """The module with adapters, and frozen but for them; `task` is one of peft's."""
    if lora is None:
        return module
    import peft
    from peft.utils import TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING as DEFAULTS

    layers = _adaptable_layers(module)
    architecture = getattr(getattr(module, "config", None), "model_type", None)
    targets = lora.targets or DEFAULTS.get(architecture, "all")
    if targets == "all":
        targets = layers
    names = [f".{name}" for name, _ in module.named_modules()]
    # peft ignores a name that matches nothing, as long as another one matches.
    if unknown := [x for x in targets if not any(name.endswith(f".{x}") for name in names)]:
        known = listed(sorted({name.rpartition(".")[2] for name in layers}))
        require(not lora.targets, "lora targets", unknown, f"must be layers, such as {known}")
        targets = layers
    # Added to its weights, the adapter of a layer would change the layer that is tied to it, too.
    named = dict(module.named_parameters(remove_duplicate=False))
    uses, ends = Counter(map(id, named.values())), tuple(f".{x}.weight" for x in targets)
    tied = [name for name, x in named.items() if uses[id(x)] > 1 and f".{name}".endswith(ends)]
    require(not tied, "lora targets", list(targets), f"must not have tied weights: {listed(tied)}")
    config = peft.LoraConfig(
        r=lora.rank,
        lora_alpha=lora.alpha or 2 * lora.rank,
        target_modules=list(targets),
        task_type=task,
    )
    with _loading("lora", lora.to_table(), "peft"), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft finds the right value itself
        return peft.get_peft_model(module, config)


def without_adapters(module: Any) -> Any:
    """A copy of a model of peft with its adapters added to the weights; others as they are."""
    if not hasattr(module, "merge_and_unload"):
        return module
    merged = deepcopy(module)
    if not getattr(module, "is_quantized", False):
        merged.float()  # bfloat16 would round most of an adapter away
    return merged.merge_and_unload()


def savable_part(module: Any) -> Any:
    """The model of transformers or peft that has all trained parameters of a module, or None."""

    def trained(part: Any) -> int:
        return sum(parameter.requires_grad for parameter in part.parameters())

    savable = (part for part in module.modules() if hasattr(part, "save_pretrained"))
    return next((part for part in savable if trained(part) == trained(module)), None)


def save_whole(module: Any, directory: Path) -> None:
    """Write a model with all its weights, for `from_pretrained`."""
    with _quiet():
        if getattr(module, "is_quantized", False):  # few bits would round an adapter away
            module.save_pretrained(directory)
        else:
            without_adapters(module).save_pretrained(directory)


def save_adapter(module: Any, problem: Pretrained, directory: Path) -> None:
    """Write the adapters of a model of peft, with the name and revision of its base."""
    config = module.peft_config["default"]
    config.base_model_name_or_path, config.revision = problem.model, problem.revision
    module.save_pretrained(directory, save_embedding_layers=False)
    (directory / "README.md").unlink(missing_ok=True)  # an empty form, with a path of this host


def _default_type(stored: Any, directory: Path) -> Any:
    """The type for a model's files, the same on all hosts.

    Most CPUs are many times slower in bfloat16, and small gradients become 0 in float16.
    """
    size = sum(path.stat().st_size for path in directory.glob("model*.safetensors"))
    return stored if stored == torch.bfloat16 and size >= _LARGE_BYTES else torch.float32


def _adaptable_layers(module: Any) -> list[str]:
    """The names of the linear and convolutional layers, but for the head."""
    head = head_parameters(module)
    return [
        name
        for name, part in module.named_modules()
        if isinstance(part, torch.nn.Linear | torch.nn.Conv2d) or type(part).__name__ == "Conv1D"
        if getattr(part, "groups", 1) == 1 and f"{name}.weight" not in head
    ]


@contextmanager
def _loading(key: str, value: object, loader: str) -> Iterator[None]:
    try:
        with _quiet():
            yield
    except Exception as error:
        raise invalid(key, value, f"must be accepted by {loader} ({first_line(error)})") from error


@contextmanager
def _quiet() -> Iterator[None]:
    """Hide the bars of transformers, and its report on weights, which `load_module` checks."""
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
