"""Read chats, instructions and texts from .json and .jsonl files.

A record has one of the forms in `_FORMS`. Chats and instructions are rendered with the tokenizer's
chat template, and only the assistant's turns are predicted. As in TRL, a prompt and its completion
are joined without a template, and only the completion is predicted.
"""

import json
import logging
from collections.abc import Iterator
from functools import lru_cache
from os.path import commonprefix
from typing import Any

import numpy as np

from comlad.datasets._samples import Array, check_data, data_error, listed

logger = logging.getLogger(__name__)

# The required and the optional keys of each form. Any other key is ignored with a warning.
_FORMS = (
    (("messages",), ("tools",)),
    (("instruction", "output"), ("input", "system")),
    (("prompt", "completion"), ()),
    (("text",), ()),
)
_PLAIN_TEMPLATE = (
    "{{ bos_token or '' }}{% for m in messages %}{{ m.role }}:\n{{ m.content }}"
    "{{ (eos_token or '') if m.role == 'assistant' else '' }}{{ '\n' }}{% endfor %}"
    "{{ 'assistant:\n' if add_generation_prompt else '' }}"
)


def is_json_file(source: str) -> bool:
    return source.lower().endswith((".json", ".jsonl", ".ndjson"))


def read_records(source: str, text: str) -> list[Any]:
    """Parse a JSON list of records, or a sequence of records such as one per line."""
    records, decoder, position = [], json.JSONDecoder(), 0
    while position < len(text):
        if text[position].isspace():
            position += 1
            continue
        try:
            value, position = decoder.raw_decode(text, position)
        except (ValueError, RecursionError) as error:
            raise data_error(source, f"cannot be read as JSON ({error})", "unreadable") from error
        records += value if isinstance(value, list) else [value]
    check_data(bool(records), source, "the file has no records", "missing")
    return records


def encode_record(place: str, record: Any, tokenizer: Any) -> tuple[Array, Array | None]:
    """Return a record's token ids and a mask of the tokens to predict; None for a plain text."""
    keys = [*record] if isinstance(record, dict) else []
    form = next((form for form in _FORMS if {*form[0]} <= {*keys}), None)
    if form is None:
        expected = "; ".join(" and ".join(required) for required, _ in _FORMS)
        problem = f"found {listed(keys) or 'no keys'}, but expected one of these: {expected}"
        raise data_error(place, f"{problem}; rename the keys, or use comlad.join", "unknown-name")
    if ignored := [key for key in keys if key not in (*form[0], *form[1])]:
        _warn_once(f"ignoring these keys of JSON records: {listed(ignored)}")
    try:
        return _encoded(form[0][0], record, tokenizer)
    except Exception as error:  # templates and tokenizers raise many types
        problem = f"cannot be tokenized ({type(error).__name__}: {error})"
        raise data_error(place, problem, "wrong-type") from error


def special_tokens(tokenizer: Any) -> tuple[list[int], list[int]]:
    """The tokens that a tokenizer adds before and after a text, such as BOS and EOS."""
    encoded = tokenizer("a", return_special_tokens_mask=True)
    own = np.flatnonzero(np.equal(encoded["special_tokens_mask"], 0))
    return encoded["input_ids"][: own[0]], encoded["input_ids"][own[-1] + 1 :]


def _encoded(form: str, record: dict[str, Any], tokenizer: Any) -> tuple[Array, Array | None]:
    end, first = tokenizer.eos_token or "", []
    if form == "text":
        text, spans = record["text"] + end, None
    elif form == "prompt" and isinstance(record["prompt"], str):
        text, first = record["prompt"] + record["completion"] + end, special_tokens(tokenizer)[0]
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


@lru_cache(16)
def _warn_once(message: str) -> None:
    logger.warning("%s", message)
