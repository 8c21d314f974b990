"""Generate docs/reference/compatibility.md from the compatibility table.

python docs/site/compatibility.py > docs/reference/compatibility.md
"""

import re

from comlad.experiment import CONFLICTS

_HEAD = """\
# Feature compatibility

comlad's features can be combined freely, with the exceptions on this page. An experiment that
contains one of them is refused before it starts, with the reason and the fix shown here.
Combinations that work but [train poorly](../concepts/compression.md#presets) only get a
warning.

This page is generated from the table that comlad checks, by `python docs/site/compatibility.py`.
"""
_TAIL = """\
## Checks that depend on the component or the data

- **Estimator and compressor.** An estimator without error feedback requires an unbiased compressor.
  An estimator with error feedback requires a contractive one.
  See [Compression](../concepts/compression.md).
- **Sample weights and aggregator.** Bulyan, SMEA, exact MDA and bucketing count whole devices, so
  they do not support [weights](../guides/federated-data.md#weight-sites-by-sample-count).
- **`draco-cyclic` and compressor.** Decoding requires a compressor that is linear in float64.
- **Audits and rounding.** [Audits](../guides/audits.md) refuse a host that rounds differently
  from the server if an attack could hide in that difference.
- **Privacy and statistics.** With [privacy](../guides/differential-privacy.md), devices report
  neither metrics nor feature scales. A protected run requires `comlad-server` and
  `comlad-device --ledger`.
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
