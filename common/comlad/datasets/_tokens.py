"""Read token sequences from a text file or from a tokenizer's output.

`features` holds the token ids and `labels` one label per token, both int64 of shape (m, length).
Padding is always on the right, so that it does not shift token positions.
"""

from collections.abc import Callable, Sequence

import numpy as np

from comlad.config import is_reference
from comlad.datasets._npz import read_arrays
from comlad.datasets._samples import Array, Samples, check_data, data_error, listed
from comlad.datasets._sources import call_function
from comlad.datasets._table_files import is_table_file

# The token id where `attention_mask` is 0, and the label that transformers excludes from the loss.
PADDING, IGNORED = -1, -100

_NAMES = ("input_ids", "attention_mask", "labels")
# The number of characters to tokenize at once; a tokenizer needs far more memory than its input.
_PIECE = 2**20


def read_tokens(source: str, length: int, tokenize: Callable[[str], Sequence[int]]) -> Samples:
    """Read sequences, and drop those without a label after the first token.

    Args:
        source: A UTF-8 text file, which is cut into sequences; an .npz file with `input_ids` and
            optionally `attention_mask` and `labels`; or FILE.py:FUNCTION, which returns a
            dictionary of these arrays.
        length: The length to which sequences are padded.
        tokenize: Returns the token ids of a text.
    """
    if is_reference(source) or source.endswith(".npz"):
        ids, labels = _from_dictionary(source, length)
    else:
        tokens = np.concatenate([np.array(tokenize(text), np.int64) for text in read_text(source)])
        ids = np.append(tokens, np.full(-len(tokens) % length, PADDING)).reshape(-1, length)
        labels = np.where(ids == PADDING, IGNORED, ids)
    is_kept = (labels[:, 1:] != IGNORED).any(axis=1)
    check_data(bool(is_kept.any()), source, "no sequence has a token to predict", "missing")
    return Samples(ids[is_kept], labels[is_kept])


def read_text(source: str) -> list[str]:
    """Read a text file in chunks of whole lines."""
    problem = "tables are not supported; use plain text, an .npz file or FILE.py:FUNCTION"
    check_data(not is_table_file(source) and not source.endswith(".jsonl"), source, problem)
    try:
        with open(source, encoding="utf-8-sig") as file:
            pieces = list(iter(lambda: "".join(file.readlines(_PIECE)), ""))
    except (OSError, UnicodeDecodeError) as error:
        raise data_error(source, f"cannot be read as UTF-8 text ({error})", "unreadable") from error
    check_data(bool(pieces), source, "the file is empty", "missing")
    return pieces


def _from_dictionary(source: str, length: int) -> tuple[Array, Array]:
    ids, mask, labels = _checked_arrays(source)
    longest = int(mask.sum(axis=1).max())
    problem = f"a sequence has {longest} tokens, but [problem] length is {length}"
    check_data(longest <= length, source, problem, "mismatch")
    order = np.argsort(mask == 0, axis=1, kind="stable")[:, :longest]

    def padded(values: Array, filler: int) -> Array:
        moved = np.take_along_axis(np.where(mask, values, filler), order, axis=1)
        return np.pad(moved, ((0, 0), (0, length - longest)), constant_values=filler)

    return padded(ids, PADDING), padded(labels, IGNORED)


def _checked_arrays(source: str) -> tuple[Array, Array, Array]:
    """Return the token ids, attention mask and labels as int64, with defaults filled in."""
    if is_reference(source):
        result = call_function(source)
        try:
            arrays = {name: np.asarray(values) for name, values in result.items()}
        except (AttributeError, TypeError, ValueError) as error:
            problem = f"the function must return a dictionary of padded arrays ({error})"
            raise data_error(source, problem, "wrong-type") from error
        names = list(arrays)
    else:
        names, arrays = read_arrays(source, _NAMES)
    problem = f"expected input_ids and optionally {listed(_NAMES[1:])}, but found {listed(names)}"
    check_data({"input_ids"} <= {*names} <= {*_NAMES}, source, problem, "unknown-name")
    ids = arrays["input_ids"]
    for name, array in arrays.items():
        valid = array.dtype.kind in "biu" and array.ndim == 2 and array.shape == ids.shape
        expected = "all arrays must be integers of the same shape, (sequences, tokens)"
        problem = f"{name} is {array.dtype} {array.shape}; {expected}"
        check_data(valid and array.size > 0, source, problem, "wrong-type")
    mask = arrays.get("attention_mask", np.ones_like(ids))
    check_data(bool(np.isin(mask, (0, 1)).all()), source, "attention_mask must be 0 or 1")
    check_data(bool((ids[mask == 1] >= 0).all()), source, "input_ids must not be negative")
    return ids.astype(np.int64), mask.astype(np.int64), arrays.get("labels", ids).astype(np.int64)
