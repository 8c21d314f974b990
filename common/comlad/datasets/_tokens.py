"""Read token sequences from a text file, from JSON records, or from a tokenizer's output.

`features` holds the token ids and `labels` one label per token, both int64 of shape (m, length).
Padding is always on the right, so that it does not shift token positions.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from comlad.config import is_reference
from comlad.datasets._chats import encode_record, is_json_file, read_records, special_tokens
from comlad.datasets._npz import read_arrays
from comlad.datasets._samples import Array, Samples, check_data, data_error, listed
from comlad.datasets._sources import call_function
from comlad.datasets._table_files import is_table_file

# The token id where `attention_mask` is 0, and the label that transformers excludes from the loss.
PADDING, IGNORED = -1, -100

_NAMES = ("input_ids", "attention_mask", "labels")
# The number of characters to tokenize at once; a tokenizer needs far more memory than its input.
_PIECE = 2**20


def read_tokens(source: str, length: int, load_tokenizer: Callable[[], Any]) -> Samples:
    """Read sequences, and drop those without a label after the first token.

    Args:
        source: A UTF-8 text file, which is cut into sequences; a .json or .jsonl file (see
            `_chats.py`); an .npz file with `input_ids` and optionally `attention_mask` and
            `labels`; or FILE.py:FUNCTION, which returns a dictionary of these arrays.
        length: The length to which sequences are padded.
        load_tokenizer: Returns a transformers tokenizer.
    """
    if is_reference(source) or source.endswith(".npz"):
        ids, labels = _from_dictionary(source, length)
    elif is_json_file(source):
        ids, labels = _from_records(source, length, load_tokenizer())
    else:
        pieces, tokenizer = read_text(source), load_tokenizer()
        first, last = special_tokens(tokenizer)
        tokens = [np.array(_tokenized(tokenizer, text), np.int64) for text in pieces]
        ids, labels = _cut(np.concatenate([*tokens, np.array(last, np.int64)]), first, length)
    is_kept = (labels[:, 1:] != IGNORED).any(axis=1)
    check_data(bool(is_kept.any()), source, "no sequence has a token to predict", "missing")
    return Samples(ids[is_kept], labels[is_kept])


def read_text(source: str) -> list[str]:
    """Read a text file in chunks of whole lines."""
    problem = "tables are not supported; use text, .jsonl, an .npz file or FILE.py:FUNCTION"
    check_data(not is_table_file(source), source, problem)
    try:
        with open(source, encoding="utf-8-sig") as file:
            pieces = list(iter(lambda: "".join(file.readlines(_PIECE)), ""))
    except (OSError, UnicodeDecodeError) as error:
        raise data_error(source, f"cannot be read as UTF-8 text ({error})", "unreadable") from error
    check_data(bool(pieces), source, "the file is empty", "missing")
    return pieces


def _tokenized(tokenizer: Any, text: str) -> Sequence[int]:
    ids: Sequence[int] = tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]
    return ids


def _cut(tokens: Array, first: Sequence[int], length: int) -> tuple[Array, Array]:
    """Cut a text into sequences that each begin with the tokens `first`, such as BOS."""
    width = max(length - len(first), 1)
    rows = np.append(tokens, np.full(-len(tokens) % width, PADDING)).reshape(-1, width)
    ids = np.hstack([np.tile(np.array(first, np.int64), (len(rows), 1)), rows])
    return ids, np.where(ids == PADDING, IGNORED, ids)


def _from_records(source: str, length: int, tokenizer: Any) -> tuple[Array, Array]:
    records = read_records(source, "".join(read_text(source)))
    first, parts, longest = special_tokens(tokenizer)[0], [], 0
    for number, record in enumerate(records, 1):
        ids, is_target = encode_record(f"{source}, record {number}", record, tokenizer)
        if is_target is None:
            parts.append(_cut(ids, first, length))
        elif (longest := max(longest, len(ids))) <= length:
            row = np.full((2, 1, length), [[[PADDING]], [[IGNORED]]])
            row[:, 0, : len(ids)] = ids, np.where(is_target, ids, IGNORED)
            parts.append((row[0], row[1]))
    problem = f"a record has {longest} tokens; set [problem] length = {longest}, or shorten it"
    check_data(longest <= length, source, problem, "mismatch")
    ids, labels = map(np.concatenate, zip(*parts, strict=True))
    return ids, labels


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
