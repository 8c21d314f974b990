"""Read token sequences from a text file, from JSON records, or from a tokenizer's output.

`features` holds the token ids and `labels` one label per token, both int64 of shape (m, length).
Padding is always on the right, so that it does not shift token positions.

A JSON record has one of the forms in `_FORMS`. Chats and instructions are rendered with the
tokenizer's chat template, and only the assistant's turns are predicted. As in TRL, a prompt and its
completion are joined without a template, and only the completion is predicted.
"""

import json
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from os.path import commonprefix
from typing import Any

import numpy as np

from comlad.config import is_reference
from comlad.datasets._array_files import read_arrays
from comlad.datasets._samples import Array, Samples, as_data_error, check_data, data_error
from comlad.datasets._sources import call_function
from comlad.datasets._table_files import is_table_file
from comlad.errors import listed

# The token id where `attention_mask` is 0, and the label that transformers excludes from the loss.
PADDING = -1
IGNORED = -100

_NAMES = ("input_ids", "attention_mask", "labels")
# The number of characters to tokenize at once; a tokenizer needs far more memory than its input.
_PIECE = 2**20
_NOT_SPACE = re.compile(r"\S")
_warn_once = lru_cache(16)(logging.getLogger(__name__).warning)

# The required and the optional keys of each form. Any other key is ignored with a warning.
_FORMS = (
    (("messages",), ("tools",)),
    (("instruction", "output"), ("input", "system", "tools")),
    (("prompt", "completion"), ()),
    (("text",), ()),
)
_PLAIN_TEMPLATE = (
    "{{ bos_token or '' }}{% for m in messages %}{{ m.role }}:\n{{ m.content }}"
    "{{ (eos_token or '') if m.role == 'assistant' else '' }}{{ '\n' }}{% endfor %}"
    "{{ 'assistant:\n' if add_generation_prompt else '' }}"
)


def read_tokens(source: str, length: int, load_tokenizer: Callable[[], Any]) -> Samples:
    """Read sequences of `length` tokens, and drop those without a label after the first token.

    `LanguageModel` lists the forms of `source`. `load_tokenizer` returns a transformers tokenizer.
    """
    if is_reference(source) or source.endswith(".npz"):
        ids, labels = _from_dictionary(source, length)
    elif is_json_file(source):
        ids, labels = _from_records(source, length, load_tokenizer())
    else:
        pieces = _read_text(source)
        tokenizer = load_tokenizer()
        first, last = _special_tokens(tokenizer)
        tokenize = partial(tokenizer, add_special_tokens=False, verbose=False)
        tokens = [np.array(tokenize(text)["input_ids"], np.int64) for text in pieces]
        ids, labels = _cut(np.concatenate([*tokens, np.array(last, np.int64)]), first, length)
    is_kept = (labels[:, 1:] != IGNORED).any(axis=1)
    check_data(bool(is_kept.any()), source, "no sequence has a token to predict", "missing")
    return Samples(ids[is_kept], labels[is_kept])


def read_lines(source: str) -> list[str]:
    """Read the lines of a text file, or the records of a JSON file as one line each."""
    if is_json_file(source):
        return [f"{json.dumps(record)}\n" for record in _read_records(source)]
    return "".join(_read_text(source)).splitlines(keepends=True)


def _read_text(source: str) -> list[str]:
    """Read a text file in chunks of whole lines."""
    problem = "tables are not supported; use text, .jsonl, an .npz file or FILE.py:FUNCTION"
    check_data(not is_table_file(source), source, problem)
    problem = "cannot be read as UTF-8 text"
    with as_data_error(source, problem), open(source, encoding="utf-8-sig") as file:
        pieces = list(iter(lambda: "".join(file.readlines(_PIECE)), ""))
    check_data(bool(pieces), source, "the file is empty", "missing")
    return pieces


def _cut(tokens: Array, first: Sequence[int], length: int) -> tuple[Array, Array]:
    """Cut a text into sequences that each begin with the tokens `first`, such as BOS."""
    width = max(length - len(first), 1)
    rows = np.append(tokens, np.full(-len(tokens) % width, PADDING)).reshape(-1, width)
    ids = np.hstack([np.tile(np.array(first, np.int64), (len(rows), 1)), rows])
    return ids, np.where(ids == PADDING, IGNORED, ids)


def _from_records(source: str, length: int, tokenizer: Any) -> tuple[Array, Array]:
    first = _special_tokens(tokenizer)[0]
    parts = []
    longest = 0
    for number, record in enumerate(_read_records(source), 1):
        ids, is_target = _encode_record(f"{source}, record {number}", record, tokenizer)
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
        problem = "the function must return a dictionary of padded arrays"
        with as_data_error(source, problem, "wrong-type"):
            arrays = {name: np.asarray(values) for name, values in result.items()}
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


def is_json_file(source: str) -> bool:
    return source.lower().endswith((".json", ".jsonl", ".ndjson"))


def _read_records(source: str) -> list[Any]:
    """Parse a JSON list of records, or a sequence of records such as one per line."""
    text = "".join(_read_text(source))
    decoder = json.JSONDecoder()
    records = []
    position = 0
    while start := _NOT_SPACE.search(text, position):
        with as_data_error(source, "cannot be read as JSON"):
            value, position = decoder.raw_decode(text, start.start())
        records += value if isinstance(value, list) else [value]
    check_data(bool(records), source, "the file has no records", "missing")
    return records


def _encode_record(place: str, record: Any, tokenizer: Any) -> tuple[Array, Array | None]:
    """Return a record's token ids and a mask of the tokens to predict; None for a plain text."""
    keys = [*record] if isinstance(record, dict) else []
    form = next((form for form in _FORMS if {*form[0]} <= {*keys}), None)
    if form is None:
        expected = "; ".join(" and ".join(required) for required, _ in _FORMS)
        problem = f"found {listed(keys) or 'no keys'}, but expected one of these: {expected}"
        raise data_error(place, f"{problem}; rename the keys, or use comlad.join", "unknown-name")
    is_chat = isinstance(record.get("prompt"), list)  # a plain prompt has no place for tools
    if ignored := [key for key in keys if key not in (*form[0], *form[1], *["tools"] * is_chat)]:
        _warn_once(f"ignoring these keys of JSON records: {listed(ignored)}")
    try:
        return _encoded(form[0][0], record, tokenizer)
    except Exception as error:  # templates and tokenizers raise many types
        problem = f"cannot be tokenized ({type(error).__name__}: {error})"
        raise data_error(place, problem, "wrong-type") from error


def _special_tokens(tokenizer: Any) -> tuple[list[int], list[int]]:
    """The tokens that a tokenizer adds before and after a text, such as BOS and EOS."""
    encoded = tokenizer("a", return_special_tokens_mask=True)
    own = np.flatnonzero(np.equal(encoded["special_tokens_mask"], 0))
    return encoded["input_ids"][: own[0]], encoded["input_ids"][own[-1] + 1 :]


def _encoded(form: str, record: dict[str, Any], tokenizer: Any) -> tuple[Array, Array | None]:
    end = tokenizer.eos_token or ""
    first = []
    if form == "text":
        text = record["text"] + end
        spans = None
    elif form == "prompt" and isinstance(record["prompt"], str):
        text = record["prompt"] + record["completion"] + end
        first = _special_tokens(tokenizer)[0]
        spans = [(len(record["prompt"]), len(text))]
    else:
        messages, start = _messages(form, record)
        text, *spans = _rendered(messages, start, record.get("tools"), tokenizer)
    found = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    ids = np.array([*first, *found["input_ids"]], np.int64)
    if spans is None:
        return ids, None
    starts, stops = np.array([(0, 0)] * len(first) + found["offset_mapping"]).T
    # A token of only spaces can have an empty range, at its end.
    overlaps = [(np.minimum(starts, stops - 1) < b) & (stops > a) for a, b in spans]
    return ids, np.any(overlaps, axis=0)


def _messages(form: str, record: dict[str, Any]) -> tuple[list[Any], int]:
    """The messages of a record, and the index of the first one that may be predicted."""
    if form == "messages":
        return record["messages"], 0
    if form == "prompt":
        return record["prompt"] + record["completion"], len(record["prompt"])
    question = "\n\n".join(filter(None, (record["instruction"], record.get("input"))))
    turns = [("system", record["system"])] if record.get("system") else []
    turns += [("user", question), ("assistant", record["output"])]
    return [{"role": role, "content": content} for role, content in turns], 0


def _rendered(messages: list[Any], start: int, tools: Any, tokenizer: Any) -> Iterator[Any]:
    """Yield the text of a chat, then the character range of each assistant turn from `start` on."""
    options = {"tools": tools, "tokenize": False}
    if not tokenizer.chat_template:
        _warn_once("the tokenizer has no chat template, so each turn becomes 'ROLE:\\nCONTENT\\n'")
        options["chat_template"] = _PLAIN_TEMPLATE
    turns = [i for i, x in enumerate(messages) if x["role"] == "assistant" and i >= max(start, 1)]
    if not turns:
        raise ValueError('no reply has the role "assistant"')
    yield (text := tokenizer.apply_chat_template(messages, **options))
    for i in turns:
        prompt = tokenizer.apply_chat_template(messages[:i], add_generation_prompt=True, **options)
        done = tokenizer.apply_chat_template(messages[: i + 1], **options)
        if text.startswith(done) and done.startswith(prompt):
            yield len(prompt), len(done)
        else:  # some templates render the last turn differently; find the reply and its end token
            reply = messages[i]["content"].strip()
            begin = text.index(reply, len(commonprefix([prompt, text])))  # noqa: RUF071
            yield begin, begin + len(reply) + 1
