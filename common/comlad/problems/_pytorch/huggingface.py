"""Save a module of transformers or peft in the format of its library."""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any


def save_full_model(module: Any, directory: Path) -> None:
    """Write a model with all its weights, for `from_pretrained`."""
    # A quantized model keeps its adapter separate, because merging would round the adapter away.
    is_quantized = getattr(module, "is_quantized", False)
    with _silence_transformers():
        if hasattr(module, "merge_and_unload") and not is_quantized:
            # In bfloat16, most of the adapter would be lost to rounding.
            module = deepcopy(module).float().merge_and_unload()
        module.save_pretrained(directory)


@contextmanager
def _silence_transformers() -> Iterator[None]:
    """Hide transformers' progress bars and its warnings."""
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
