"""Generate docs/reference/compatibility.md from the compatibility table.

python docs/site/compatibility.py > docs/reference/compatibility.md
"""

import re

from comlad.experiment import CONFLICTS

_HEAD = """\
# Feature compatibility

comlad's features can be combined freely, except as listed on this page. comlad refuses to start an
experiment that breaks one of these rules, and prints the reason and the fix shown here.
Combinations that work but [train poorly](../concepts/compression.md#presets) only get a warning.

`python docs/site/compatibility.py` generates this page from the rules in comlad's code.
"""
_TAIL = """\
## Checks that depend on the component or the data

- **Estimator and compressor.** An estimator without error feedback requires an unbiased compressor.
  An estimator with error feedback requires a contractive one.
  See [Compression](../concepts/compression.md).
- **Sample weights and aggregator.** `bulyan`, `smea`, exact `mda` and `bucketing` do not support
  [sample weights](../guides/federated-data.md#weight-sites-by-sample-count).
- **`draco-cyclic` and compressor.** Decoding requires a linear compressor with float64 output.
- **Audits and rounding.** [Audits](../guides/audits.md) refuse a host whose floating-point results
  differ from the server's, if tolerating the difference could hide an attack.
- **Privacy and statistics.** With [privacy](../guides/differential-privacy.md), devices report
  neither metrics nor the statistics used to standardize features. `mode = "protected"` requires
  `comlad-server` and `comlad-device --ledger`.
"""


def page() -> str:
    return "\n".join(
        [
            _HEAD,
            _section("Impossible combinations", "cannot be combined with", "impossible"),
            _section(
                "Combinations that are not implemented",
                "cannot be combined with",
                "not implemented",
            ),
            _section("Requirements", "requires", "required"),
            _TAIL,
        ]
    )


def _section(title: str, relation: str, kind: str) -> str:
    lines = [f"## {title}\n", f"| feature | {relation} | reason | fix |", "|---|---|---|---|"]
    for row in (row for row in CONFLICTS if row.kind == kind):
        cells = row.a.name, row.b.name, row.reason, row.fix
        lines.append(f"| {' | '.join(map(_with_code_spans, cells))} |")
    return "\n".join(lines) + "\n"


def _with_code_spans(text: str) -> str:
    """Format the settings in a message as code."""
    name = r"\[\w+\](?: (?!and|for|with|as)\w+)?|\w+\.\w+|--\w+(?: \w+)?|index|attack(?= =)"
    return re.sub(rf'(?:{name})(?: [=>] (?:"[^"]*"|{{.*}}|\w+))?', r"`\g<0>`", text)


if __name__ == "__main__":
    print(page(), end="")
