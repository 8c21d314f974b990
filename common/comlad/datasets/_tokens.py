"""Samples that are sequences of tokens, from a text or from the arrays that a tokenizer returns.

`features` has the token ids, and `labels` a label for each token: int64 of shape (m, length).
Padding is always on the right, where it does not move the positions of tokens.
"""

from collections.abc import Callable, Sequence

import numpy as np

from comlad.config import invalid, is_reference, require, unreadable
from comlad.datasets._npz import read_arrays
from comlad.datasets._samples import Array, Samples, listed
from comlad.datasets._sources import call_function
from comlad.datasets._table_files import is_table_file

# The id where `attention_mask` is 0; and the label that transformers leaves out of the loss.
PADDING, IGNORED = -1, -100

_NAMES = ("input_ids", "attention_mask", "labels")
# Characters that are tokenized at a time; a tokenizer takes far more memory than its text.
_PIECE = 2**20


def read_tokens(data: str, length: int, tokenize: Callable[[str], Sequence[int]]) -> Samples:
    """Read sequences, without those that have no label after their first token.

    Args:
        data: A text in UTF-8, which is cut into sequences; an .npz file with `input_ids`, and
            optionally `attention_mask` and `labels`; or FILE.py:FUNCTION, which returns a
            dictionary of these.
        length: The number of tokens to which sequences are padded.
        tokenize: Returns the token ids of a text.

    Raises:
        ConfigError: The source cannot be read or is malformed; names the key `data`.
    """
    if is_reference(data) or data.endswith(".npz"):
        ids, labels = _from_dictionary(data, length)
    else:
        tokens = np.concatenate([np.array(tokenize(text), np.int64) for text in read_text(data)])
        ids = np.append(tokens, np.full(-len(tokens) % length, PADDING)).reshape(-1, length)
        labels = np.where(ids == PADDING, IGNORED, ids)
    is_kept = (labels[:, 1:] != IGNORED).any(axis=1)
    require(bool(is_kept.any()), "data", data, "must have a token to predict, after a first one")
    return Samples(ids[is_kept], labels[is_kept])


def read_text(data: str) -> list[str]:
    """Read a text in one or more pieces of whole lines; raises ConfigError if it is none."""
    requirement = "is a table: must be plain text, an .npz file or FILE.py:FUNCTION"
    require(not is_table_file(data) and not data.endswith(".jsonl"), "data", data, requirement)
    try:
        with open(data, encoding="utf-8-sig") as file:
            pieces = list(iter(lambda: "".join(file.readlines(_PIECE)), ""))
    except UnicodeDecodeError as error:
        raise invalid("data", data, f"must be a text in UTF-8 ({error})") from error
    except OSError as error:
        raise unreadable(data, error) from error
    require(bool(pieces), "data", data, "is empty: must have a text")
    return pieces


def _from_dictionary(data: str, length: int) -> tuple[Array, Array]:
    ids, mask, labels = _checked_arrays(data)
    longest = int(mask.sum(axis=1).max())
    requirement = f"has a sequence of {longest} tokens: must be at most [problem] length, {length}"
    require(longest <= length, "data", data, requirement)
    order = np.argsort(mask == 0, axis=1, kind="stable")[:, :longest]

    def padded(values: Array, filler: int) -> Array:
        moved = np.take_along_axis(np.where(mask, values, filler), order, axis=1)
        return np.pad(moved, ((0, 0), (0, length - longest)), constant_values=filler)

    return padded(ids, PADDING), padded(labels, IGNORED)


def _checked_arrays(data: str) -> tuple[Array, Array, Array]:
    """The arrays of `_NAMES` as int64, with their defaults."""
    if is_reference(data):
        result = call_function(data)
        try:
            arrays = {name: np.asarray(values) for name, values in result.items()}
        except (AttributeError, TypeError, ValueError) as error:
            requirement = f"must return a dictionary of arrays, with padded rows ({error})"
            raise invalid("data", data, requirement) from error
        names = list(arrays)
    else:
        names, arrays = read_arrays(data, _NAMES)
    requirement = f"has {listed(names)}: must have input_ids, and at most {listed(_NAMES[1:])}"
    require({"input_ids"} <= {*names} <= {*_NAMES}, "data", data, requirement)
    ids = arrays["input_ids"]
    for name, array in arrays.items():
        valid = array.dtype.kind in "biu" and array.ndim == 2 and array.shape == ids.shape
        requirement = "must be whole numbers, all arrays of one shape (sequences, tokens)"
        found = f"{name} is {array.dtype} {array.shape}"
        require(valid and array.size > 0, "data", data, f"{found}: {requirement}")
    mask = arrays.get("attention_mask", np.ones_like(ids))
    require(bool(np.isin(mask, (0, 1)).all()), "data", data, "attention_mask must be 0 or 1")
    require(bool((ids[mask == 1] >= 0).all()), "data", data, "input_ids must not be negative")
    return ids.astype(np.int64), mask.astype(np.int64), arrays.get("labels", ids).astype(np.int64)
