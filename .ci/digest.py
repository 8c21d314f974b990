"""Print the digest of the inputs of the timm, Flower or NVFlare stage.

Usage: digest.py STAGE [VERSION...]

A stage's make target writes this digest to .ci/passed/STAGE when its tests pass. .ci/run skips the
stage while the digest stays the same. The inputs are the stage's files, the requirements that it
installs, and the versions that the Makefile pins. These stages do not use constraints.txt.
"""

import hashlib
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]

BASICS = [
    "common/comlad/config/*.py",
    "common/comlad/errors.py",
    "common/comlad/tensors.py",
]
ADAPTERS = [
    *BASICS,
    "common/comlad/aggregation/*.py",
    "common/comlad/fedavg.py",
]
# The timm test also runs the round loop, but make torch-test covers that with other vision models.
FILES = {
    "timm": [
        *BASICS,
        "common/comlad/datasets/*.py",
        "common/comlad/problems/_network_kinds.py",
        "common/comlad/problems/_neural_network.py",
        "common/comlad/problems/_pretrained.py",
        "common/comlad/problems/_protocol.py",
        "common/comlad/problems/_pytorch/*.py",
        "tests/comlad/problems/test_vision.py",
    ],
    "flower": [
        *ADAPTERS,
        "common/comlad/flower.py",
        "docs/guides/flower.md",
        "tests/comlad/flower/*.py",
        "tests/rule_tables.py",
    ],
    "nvflare": [
        *ADAPTERS,
        "common/comlad/nvflare.py",
        "docs/guides/nvflare.md",
        "examples/nvflare/*.py",
        "tests/comlad/nvflare/*.py",
    ],
}
EXTRAS = {
    "timm": ["models", "timm"],
    "flower": ["flower"],
    "nvflare": ["flower", "nvflare"],
}


def digest(stage: str, versions: list[str]) -> str:
    """Hash the stage's versions, requirements, and the names and contents of its files."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    lines = [*versions, *project["dependencies"]]
    for extra in EXTRAS[stage]:
        lines += project["optional-dependencies"][extra]

    for path in input_files(stage):
        contents = hashlib.sha256(path.read_bytes()).hexdigest()
        lines.append(f"{path.relative_to(ROOT).as_posix()} {contents}")

    return hashlib.sha256("\n".join(lines).encode()).hexdigest()


def input_files(stage: str) -> list[Path]:
    """List the stage's files, and exit if a pattern no longer matches any."""
    files: list[Path] = []
    for pattern in FILES[stage]:
        matches = sorted(ROOT.glob(pattern))
        if not matches:
            sys.exit(f"No file matches {pattern}. Update the list in .ci/digest.py.")
        files += matches
    return files


if __name__ == "__main__":
    print(digest(stage=sys.argv[1], versions=sys.argv[2:]))
