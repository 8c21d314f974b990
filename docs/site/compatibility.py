"""Generate docs/reference/compatibility.md from the compatibility table."""

import re

from comlad.experiment.compatibility import CONFLICTS

_HEAD = """\
# Feature compatibility

comlad's features can be combined freely, except as listed on this page. comlad refuses to start an
experiment that breaks one of these rules, and prints the reason and the fix shown here.
Some combinations that are allowed still [train poorly](../guides/compression.md#presets).

| Training data | Robust aggregation, compression | Gradient coding | Audits | Privacy |
|---|---|---|---|---|
| Shared by the server | Yes | Yes | Yes | No |
| Kept on the devices | Yes | No | No | No |
| Loaded by your own script | Yes | Yes, except DRACO | No | With Opacus |
"""
_TAIL = """\
## Checks that depend on the component or the data

- **Estimator and compressor.** An estimator without error feedback requires an unbiased compressor.
  An estimator with error feedback requires a contractive one.
  See [Compression](../guides/compression.md).
- **Sample weights and aggregator.** `bulyan`, `smea`, exact `mda` and `bucketing` do not support
  [sample weights](../guides/own-model.md#weight-devices-by-sample-count).
- **`draco-cyclic` and compressor.** Decoding requires a linear compressor with float64 output.
- **Audits and rounding.** [Audits](../guides/audits.md) refuse a host whose floating-point results
  differ from the server's, if tolerating the difference could hide an attack.
"""


# The name of a setting in a message.
_SETTING = "|".join(
    [
        r"\[\w+\](?: (?!and|for|with|as)\w+)?",  # [table], or [table] key
        r"\w+(?:\.\w+)+",  # table.key
        r"--\w+(?: \w+)?",  # --option, or --option value
        r"index",
        r"attack(?= =)",
    ]
)
# An assignment or a comparison after the name, with a string, an inline table or a word.
_VALUE = r' [=>] (?:"[^"]*"|{.*}|\w+)'


def page() -> str:
    """The text of docs/reference/compatibility.md."""
    conflicts = "cannot be combined with"
    sections = [
        _section("Impossible combinations", relation=conflicts, kind="impossible"),
        _section(
            "Combinations that are not implemented", relation=conflicts, kind="not implemented"
        ),
        _section("Requirements", relation="requires", kind="required"),
    ]
    return "\n".join([_HEAD, *sections, _TAIL])


def _section(title: str, relation: str, kind: str) -> str:
    """A table of the rules of one kind; `relation` is the heading of its second column."""
    lines = [f"## {title}\n", f"| feature | {relation} | reason | fix |", "|---|---|---|---|"]
    for rule in CONFLICTS:
        if rule.kind == kind:
            texts = (rule.a.name, rule.b.name, rule.reason, rule.fix)
            cells = [_with_code_spans(text) for text in texts]
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _with_code_spans(text: str) -> str:
    """Format the settings in a message as code."""
    return re.sub(f"(?:{_SETTING})(?:{_VALUE})?", r"`\g<0>`", text)
