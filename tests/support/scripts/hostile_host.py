"""Stands in for ssh and a malicious host, whose name selects its behavior.

The name is the step at which the host deviates from the protocol; see `comlad_deploy.agent`.
"""

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

ESCAPES = "\x1b]0;title\x07\x1b[2J\rverdict: trained"
PLATFORM = {"system": "linux", "machine": "x86_64", "glibc": "2.36", "abi": "cpython-311"}
PREPARED = {"import_error": "", "versions": {}, "missing_programs": []}
# The generator of the curve P-256, which is a valid public key.
KEY = "A2sX0fLhLEJH+Lzm5WOkQPJ3A32BLeszoPShOUXYmMKW"


def reply(kind: str, **fields: Any) -> None:
    print("@comlad " + json.dumps({"type": kind, **fields}), flush=True)


def before_any_reply(mode: str) -> None:
    if mode == "unreachable":
        sys.stderr.write("Connection refused\n")
        sys.exit(255)
    if mode == "escapes":
        print(ESCAPES)
        sys.exit(ESCAPES)
    if mode == "long-line":
        print("x" * 10**7)
    while mode == "flood":
        print("x" * 2000)
    while mode == "blank-lines":
        print()
    if mode == "nested":
        print('@comlad {"unknown": ' + "[" * 10**5, flush=True)
    if mode == "other-process":
        reply("Exited", process=0, failure=None)


def main(mode: str) -> None:
    before_any_reply(mode)
    if mode != "silent":
        changes = {"path": {"machine": "../../x"}, "option": {"abi": "cpython-311 --offline"}}
        if mode == "new-python":
            seen = Path(os.environ["XDG_CACHE_HOME"]).with_name("seen")
            changes[mode] = {"abi": "cpython-312"} if seen.exists() else {}
            seen.touch()
        reply("Platform", **PLATFORM | changes.get(mode, {}))
        missing = {"index": [-1], "repetition": [0, 0], "never-reads": [0]}.get(mode, [])
        reply("Missing", bundles=missing)
        for _ in range(9 + 1 if mode == "never-reads" else 0):  # the chunks of 1 MiB, and its end
            reply("Received")
        reply("Ready")

        keys = {"key": ["AAAA"] * 2, "extra-key": [KEY] * 3}.get(mode, [KEY] * 2)
        invented = {"missing_programs": [ESCAPES], "import_error": ESCAPES}
        reply("Prepared", public_keys=keys, **PREPARED | (invented if mode == "invents" else {}))
        reply("Missing", bundles=[0] if mode == "file-index" else [])
        reply("Probed", is_reachable=True)
    signal.pause()  # it also ignores the end of its input


if __name__ == "__main__":
    main(mode=sys.argv[sys.argv.index("--") + 1])
