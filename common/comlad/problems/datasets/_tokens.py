"""Read token sequences from a text file, from JSON records, or from a tokenizer's output.

`features` holds the token ids and `labels` one label per token, both int64 of shape (m, length).
Padding is always on the right, so that it does not shift token positions.

A JSON record has one of the forms in `_FORMS`. Chats and instructions are rendered with the
tokenizer's chat template, and only the assistant's turns are predicted. A prompt and its completion
are joined without a template, as in Hugging Face's TRL library, and only the completion is
predicted.
"""

import json
import logging
import re
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from os.path import commonprefix
from typing import Any, NamedTuple

import numpy as np

from comlad.config import is_reference
from comlad.errors import Notice, join_names, log_notice
from comlad.problems.datasets._array_files import read_arrays
from comlad.problems.datasets._samples import Array, Samples, as_data_error, check_data, data_error
from comlad.problems.datasets._sources import call_function
from comlad.problems.datasets._table_files import is_table_file
from comlad.problems.datasets._unused import with_unused

# This token id marks padding, which is any position at which `attention_mask` is 0.
PADDING = -1
# The label that transformers excludes from the loss.
IGNORED = -100

_ARRAY_NAMES = ("input_ids", "attention_mask", "labels")
# The number of characters to tokenize at once; a tokenizer needs far more memory than its input.
_PIECE_CHARACTERS = 2**20
_NOT_SPACE = re.compile(r"\S")
_warn_once = lru_cache(16)(partial(log_notice, logging.getLogger(__name__)))


class _RecordForm(NamedTuple):
    """The keys of one kind of JSON record. Any other key is ignored with a warning."""

    name: str
    required: tuple[str, ...]
    optional: tuple[str, ...] = ()


_FORMS = (
    _RecordForm("messages", required=("messages",), optional=("tools",)),
    _RecordForm(
        "instruction", required=("instruction", "output"), optional=("input", "system", "tools")
    ),
    _RecordForm("prompt", required=("prompt", "completion")),
    _RecordForm("text", required=("text",)),
)
# The chat template for a tokenizer that has none.
_PLAIN_TEMPLATE = (
    "{{ bos_token or '' }}{% for m in messages %}{{ m.role }}:\n{{ m.content }}"
    "{{ (eos_token or '') if m.role == 'assistant' else '' }}{{ '\n' }}{% endfor %}"
    "{{ 'assistant:\n' if add_generation_prompt else '' }}"
)


def read_tokens(source: str, length: int, load_tokenizer: Callable[[], Any]) -> Samples:
    """Read token sequences, and drop those that have no label after their first token.

    Args:
        source: A text file, a JSON file, an .npz file or FILE.py:FUNCTION. `LanguageModel`
            describes their contents.
        length: The number of tokens to which every sequence is cut or padded.
        load_tokenizer: Returns a transformers tokenizer. It is called only for text and JSON.

    Raises:
        ConfigError: The source is malformed, a record is too long, or no sequence remains.
    """
    if is_reference(source) or source.endswith(".npz"):
        ids, labels = _from_dictionary(source, length)
    elif is_json_file(source):
        ids, labels = _from_records(source, length, load_tokenizer())
    else:
        ids, labels = _from_text(_read_text(source), length, load_tokenizer())

    is_kept = (labels[:, 1:] != IGNORED).any(axis=1)
    check_data(bool(is_kept.any()), source, "no sequence has a token to predict", "missing")
    samples = Samples(ids[is_kept], labels[is_kept])
    # A text can end with a sequence of one token, but then the user has not chosen the sequences.
    dropped_count = np.count_nonzero(~is_kept & (labels[:, 0] == IGNORED))
    if dropped_count:
        description = f"ignoring the {dropped_count:,} of {len(ids):,} sequences without a label"
        return with_unused(samples, source, description)
    return samples


def _read_text(source: str) -> list[str]:
    """Read a text file in chunks of whole lines."""
    problem = "tables are not supported; use text, .jsonl, an .npz file or FILE.py:FUNCTION"
    check_data(not is_table_file(source), source, problem)

    pieces = []
    problem = "cannot be read as UTF-8 text"
    with as_data_error(source, problem), open(source, encoding="utf-8-sig") as file:
        while lines := file.readlines(_PIECE_CHARACTERS):
            pieces.append("".join(lines))
    check_data(bool(pieces), source, "the file is empty", "missing")
    return pieces


def _from_text(pieces: list[str], length: int, tokenizer: Any) -> tuple[Array, Array]:
    prefix, suffix = _special_tokens(tokenizer)
    tokenize = partial(tokenizer, add_special_tokens=False, verbose=False)
    tokens = [np.array(tokenize(text)["input_ids"], np.int64) for text in pieces]
    tokens.append(np.array(suffix, np.int64))
    return _cut_into_sequences(np.concatenate(tokens), prefix, length)


def _cut_into_sequences(tokens: Array, prefix: Sequence[int], length: int) -> tuple[Array, Array]:
    """Cut a text into sequences that each begin with `prefix`; return their ids and labels."""
    width = max(length - len(prefix), 1)
    missing_in_last_row = -len(tokens) % width
    padding = np.full(missing_in_last_row, PADDING)
    rows = np.append(tokens, padding).reshape(-1, width)
    prefixes = np.tile(np.array(prefix, np.int64), (len(rows), 1))
    ids = np.hstack([prefixes, rows])
    return ids, np.where(ids == PADDING, IGNORED, ids)


def _from_records(source: str, length: int, tokenizer: Any) -> tuple[Array, Array]:
    prefix, _ = _special_tokens(tokenizer)
    id_rows = []
    label_rows = []
    longest = 0
    for number, record in enumerate(_read_records(source), start=1):
        tokens, is_target = _encode_record(f"{source}, record {number}", record, tokenizer)
        if is_target is None:
            ids, labels = _cut_into_sequences(tokens, prefix, length)
        else:
            longest = max(longest, len(tokens))
            if longest > length:
                continue  # the error below names the longest of all records
            ids = np.full((1, length), PADDING)
            ids[0, : len(tokens)] = tokens
            labels = np.full((1, length), IGNORED)
            labels[0, : len(tokens)] = np.where(is_target, tokens, IGNORED)
        id_rows.append(ids)
        label_rows.append(labels)

    problem = f"a record has {longest} tokens; set [problem] length = {longest}, or shorten it"
    check_data(longest <= length, source, problem, "mismatch")
    return np.concatenate(id_rows), np.concatenate(label_rows)


def _from_dictionary(source: str, length: int) -> tuple[Array, Array]:
    ids, mask, labels = _checked_arrays(source)
    longest = int(mask.sum(axis=1).max())
    problem = f"a sequence has {longest} tokens, but [problem] length is {length}"
    check_data(longest <= length, source, problem, "mismatch")

    # A stable sort moves the padding to the right, and keeps the order of the tokens.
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
        names, arrays = read_arrays(source, _ARRAY_NAMES)

    optional_names = join_names(_ARRAY_NAMES[1:])
    problem = f"expected input_ids and optionally {optional_names}, but found {join_names(names)}"
    has_valid_names = "input_ids" in names and set(names) <= set(_ARRAY_NAMES)
    check_data(has_valid_names, source, problem, "unknown-name")

    ids = arrays["input_ids"]
    for name, array in arrays.items():
        is_valid = array.dtype.kind in "biu" and array.ndim == 2 and array.shape == ids.shape
        expected = "all arrays must be integers of the same shape, (sequences, tokens)"
        problem = f"{name} is {array.dtype} {array.shape}; {expected}"
        check_data(is_valid and array.size > 0, source, problem, "wrong-type")

    mask = arrays.get("attention_mask", np.ones_like(ids))
    check_data(bool(np.isin(mask, (0, 1)).all()), source, "attention_mask must be 0 or 1")
    check_data(bool((ids[mask == 1] >= 0).all()), source, "input_ids must not be negative")
    labels = arrays.get("labels", ids)
    return ids.astype(np.int64), mask.astype(np.int64), labels.astype(np.int64)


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
        if isinstance(value, list):
            records.extend(value)
        else:
            records.append(value)
    check_data(bool(records), source, "the file has no records", "missing")
    return records


def _encode_record(place: str, record: Any, tokenizer: Any) -> tuple[Array, Array | None]:
    """Return the token ids of a record, and a boolean mask of the tokens to predict.

    The mask is None for a plain text, in which all tokens are predicted. `place` locates the record
    in error messages.

    Warns:
        record-keys-ignored: The JSON records of a text dataset have keys that their format does not
            use.
            Fix: If those keys contain training text, move it to a key that is used.
    """
    keys = list(record) if isinstance(record, dict) else []
    matching_forms = [form for form in _FORMS if set(form.required) <= set(keys)]
    if not matching_forms:
        expected = "; ".join(" and ".join(form.required) for form in _FORMS)
        problem = f"found {join_names(keys) or 'no keys'}, but expected one of these: {expected}"
        raise data_error(place, f"{problem}; rename the keys, or use comlad.join", "unknown-name")

    form = matching_forms[0]
    used_keys = {*form.required, *form.optional}
    if isinstance(record.get("prompt"), list):  # unlike a plain prompt, a chat can have tools
        used_keys.add("tools")
    if ignored := [key for key in keys if key not in used_keys]:
        _warn_once(
            Notice(
                "record-keys-ignored", f"ignoring these keys of JSON records: {join_names(ignored)}"
            )
        )

    try:
        return _tokenize_record(form.name, record, tokenizer)
    except Exception as error:  # templates and tokenizers raise many types
        problem = f"cannot be tokenized ({type(error).__name__}: {error})"
        raise data_error(place, problem, "wrong-type") from error


def _special_tokens(tokenizer: Any) -> tuple[list[int], list[int]]:
    """The tokens that a tokenizer adds before and after a text, such as BOS and EOS."""
    encoded = tokenizer("a", return_special_tokens_mask=True)
    ids = encoded["input_ids"]
    ordinary = np.flatnonzero(np.equal(encoded["special_tokens_mask"], 0))
    prefix = ids[: ordinary[0]]
    suffix = ids[ordinary[-1] + 1 :]
    return prefix, suffix


def _tokenize_record(
    form: str, record: dict[str, Any], tokenizer: Any
) -> tuple[Array, Array | None]:
    end_of_text = tokenizer.eos_token or ""
    prefix: list[int] = []
    target_spans = None  # the character ranges to predict
    if form == "text":
        text = record["text"] + end_of_text
    elif form == "prompt" and isinstance(record["prompt"], str):
        text = record["prompt"] + record["completion"] + end_of_text
        prefix, _ = _special_tokens(tokenizer)
        target_spans = [(len(record["prompt"]), len(text))]
    else:
        messages, first_target = _messages(form, record)
        text, target_spans = _render_chat(
            messages, tokenizer, first_target=first_target, tools=record.get("tools")
        )

    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    ids = np.array([*prefix, *encoded["input_ids"]], np.int64)
    if target_spans is None:
        return ids, None

    prefix_offsets = [(0, 0)] * len(prefix)
    # Each token covers the characters from `starts` up to `stops`. It is predicted if that range
    # overlaps a target span.
    starts, stops = np.array(prefix_offsets + encoded["offset_mapping"]).T
    # A token of only spaces can have an empty range, so give every token at least one character.
    starts = np.minimum(starts, stops - 1)
    overlaps = [(starts < end) & (stops > begin) for begin, end in target_spans]
    return ids, np.any(overlaps, axis=0)


def _messages(form: str, record: dict[str, Any]) -> tuple[list[Any], int]:
    """The messages of a record, and the index of the first one that may be predicted."""
    if form == "messages":
        return record["messages"], 0
    if form == "prompt":
        return record["prompt"] + record["completion"], len(record["prompt"])

    paragraphs = [text for text in (record["instruction"], record.get("input")) if text]
    messages = []
    if record.get("system"):
        messages.append({"role": "system", "content": record["system"]})
    messages.append({"role": "user", "content": "\n\n".join(paragraphs)})
    messages.append({"role": "assistant", "content": record["output"]})
    return messages, 0


def _render_chat(
    messages: list[Any], tokenizer: Any, *, first_target: int, tools: Any
) -> tuple[str, list[tuple[int, int]]]:
    """Render a chat as text, and return it with the character range of each reply to predict.

    These replies are the assistant's messages whose index is at least `first_target`.

    Warns:
        no-chat-template: The tokenizer has no chat template, so chats are rendered in a plain
            format.
            Fix: Use the same format for inference, or set `problem.tokenizer` to a tokenizer with a
            template.
    """
    options = {"tools": tools, "tokenize": False}
    if not tokenizer.chat_template:
        _warn_once(
            Notice(
                "no-chat-template",
                "the tokenizer has no chat template, so each turn becomes 'ROLE:\\nCONTENT\\n'",
            )
        )
        options["chat_template"] = _PLAIN_TEMPLATE

    first_target = max(first_target, 1)  # message 0 is never predicted, because it has no prompt
    replies = [
        i
        for i, message in enumerate(messages)
        if message["role"] == "assistant" and i >= first_target
    ]
    if not replies:
        raise ValueError('no reply has the role "assistant"')

    render = partial(tokenizer.apply_chat_template, **options)
    text = render(messages)
    spans = []
    for i in replies:
        prompt = render(messages[:i], add_generation_prompt=True)
        with_reply = render(messages[: i + 1])
        if text.startswith(with_reply) and with_reply.startswith(prompt):
            spans.append((len(prompt), len(with_reply)))
        else:
            # Some templates render the last turn differently, so search for the reply's text. The
            # range has one extra character, so that the end-of-turn token is predicted too.
            reply = messages[i]["content"].strip()
            shared_length = len(commonprefix([prompt, text]))  # noqa: RUF071 (these are not paths)
            begin = text.index(reply, shared_length)
            spans.append((begin, begin + len(reply) + 1))
    return text, spans
