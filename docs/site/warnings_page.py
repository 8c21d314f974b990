"""Generate docs/reference/warnings.md from the Warns sections of the docstrings."""

from docs.site.markup import document, escaped, table
from docs.site.notices import Entry, entries

_HEAD = """\
# Warnings

A warning reports a problem that does not stop the program. Its text may change between versions, so
scripts and alerts should match its `code`. The terminal shows only the text. The code appears in:

- the log of the server or a device, with [`--log-format json`](../guides/monitoring.md#logs)
- the list `notices` of [`summary.json`](result-files.md), and of `comlad run --json`
- the attribute `code` of the `logging` record, in Python

Below, f is the number of Byzantine devices that the run tolerates. For errors, see
[Troubleshooting](../guides/troubleshooting.md).
"""

# The headings, and the prefixes of the modules whose codes they list. The longest prefix decides.
TOPICS = {
    "Data and models": [
        "comlad/problems/",
        "comlad_server/advice/_before/_start",
    ],
    "Training settings": [
        "comlad/",
        "comlad_server/advice/_before/",
        "comlad_server/cli",
    ],
    "Defenses and sample weights": [
        "comlad/algorithms/aggregation/",
        "comlad_server/advice/_before/_robustness",
        "comlad_server/advice/_before/_trusted_device",
    ],
    "Attacks": [
        "comlad_server/advice/_before/_attacks",
    ],
    "Training scripts": [
        "comlad_device/script/",
        "comlad_deploy/scripts",
        "comlad_server/events/script_versions",
        "comlad_server/advice/_devices/_versions",
    ],
    "Progress of a run": ["comlad_server/", "comlad_deploy/waits"],
    "Devices and connections": [
        "comlad/system/tcp",
        "comlad_device/",
        "comlad_server/_options",
        "comlad_server/connections/",
        "comlad_server/events/devices",
        "comlad_server/advice/_during/",
        "comlad_server/advice/_devices/",
        "comlad_server/advice/_lasting_problems",
        "comlad_server/advice/_after/_unused_updates",
    ],
    "Security and audits": [
        "comlad_server/security/",
        "comlad_server/events/defense",
        "comlad_deploy/keys/",
    ],
    "Memory, files and saved state": [
        "comlad/arrays/",
        "comlad/system/",
        "comlad_server/storage/",
        "comlad_server/advice/_after/_lost_states",
        "comlad_device/storage/",
        "comlad_lab/engines/device_states",
    ],
    "Metrics and model quality": [
        "comlad_server/advice/_before/_evaluation",
        "comlad_server/advice/_after/",
        "comlad_server/advice/_best_model",
    ],
    "Hosts and Kubernetes": ["comlad_deploy/"],
    "Simulation, emulation and replays": [
        "comlad_server/advice/_before/_simulation",
        "comlad_deploy/emulation/",
        "comlad_deploy/local",
        "comlad_lab/engines/",
        "comlad_lab/commands/run",
    ],
    "Studies and measurements": ["comlad_lab/", "comlad_server/ledger/"],
    "Flower and NVFlare": ["comlad/adapters/"],
}
# These prefixes of a code decide its heading, whichever module creates it.
_HEADINGS_BY_CODE = {
    "attack": "Attacks",
    "audit": "Security and audits",
    "script-": "Training scripts",
}


def page() -> str:
    """The text of docs/reference/warnings.md."""
    rows: dict[str, list[list[str]]] = {heading: [] for heading in TOPICS}
    for entry in entries():
        row = [f"`{entry.code}`", escaped(entry.meaning), escaped(entry.fix)]
        rows[_heading_of(entry)].append(row)

    blocks = [_HEAD]
    for heading in TOPICS:
        blocks += [f"## {heading}", table(["Code", "Meaning", "Fix"], rows[heading])]
    return document(blocks)


def _heading_of(entry: Entry) -> str:
    for prefix, heading in _HEADINGS_BY_CODE.items():
        if entry.code.startswith(prefix):
            return heading

    _, _, module = entry.path.partition("/")
    headings = {
        prefix: heading
        for heading, prefixes in TOPICS.items()
        for prefix in prefixes
        if module.startswith(prefix)
    }
    return headings[max(headings, key=len)]
