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
        "comlad_server/monitoring/advice/before/start",
    ],
    "Training settings": [
        "comlad/",
        "comlad_server/monitoring/advice/before/",
        "comlad_server/cli",
    ],
    "Defenses and sample weights": [
        "comlad/algorithms/aggregation/",
        "comlad_server/monitoring/advice/before/robustness",
        "comlad_server/monitoring/advice/before/trusted_device",
    ],
    "Attacks": [
        "comlad_server/monitoring/advice/before/attacks",
    ],
    "Training scripts": [
        "comlad_device/script/",
        "comlad_deploy/scripts",
        "comlad_server/records/events/script_versions",
        "comlad_server/monitoring/advice/devices/versions",
    ],
    "Progress of a run": ["comlad_server/", "comlad_deploy/waits"],
    "Devices and connections": [
        "comlad/system/tcp",
        "comlad_device/",
        "comlad_server/options",
        "comlad_server/network/connections/",
        "comlad_server/records/events/devices",
        "comlad_server/monitoring/advice/during/",
        "comlad_server/monitoring/advice/devices/",
        "comlad_server/monitoring/advice/lasting_problems",
        "comlad_server/monitoring/advice/after/unused_updates",
    ],
    "Security and audits": [
        "comlad_server/network/security/",
        "comlad_server/records/events/defense",
        "comlad_deploy/keys/",
    ],
    "Memory, files and saved state": [
        "comlad/arrays/",
        "comlad/system/",
        "comlad_server/storage/",
        "comlad_server/monitoring/advice/after/lost_states",
        "comlad_device/storage/",
        "comlad_cli/engines/device_states",
    ],
    "Metrics and model quality": [
        "comlad_server/monitoring/advice/before/evaluation",
        "comlad_server/monitoring/advice/after/",
        "comlad_server/monitoring/advice/best_model",
    ],
    "Hosts and Kubernetes": ["comlad_deploy/"],
    "Simulation, emulation and replays": [
        "comlad_server/monitoring/advice/before/simulation",
        "comlad_deploy/emulation/",
        "comlad_deploy/local",
        "comlad_cli/engines/",
        "comlad_cli/commands/run",
    ],
    "Studies and measurements": ["comlad_cli/", "comlad_server/network/socket_counters/"],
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
