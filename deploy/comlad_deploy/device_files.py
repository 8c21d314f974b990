"""Refuse the files that a launcher must not give to devices, any of which may be Byzantine.

A device gets its own key separately. These checks catch mistakes: they do not find a key that is
encoded or compressed, or that lies deep inside a large file.
"""

import re
import tomllib
from pathlib import Path

from comlad.config.checks import unreadable_file_error
from comlad.config.saved import RESOLVED_FILE
from comlad.errors import ConfigError

# The base64 text after the header tells a key from source code that only mentions the header.
_PRIVATE_KEY = re.compile(
    rb"BEGIN [A-Z ]{0,20}(PRIVATE KEY|COMLAD INVITATION)-----.{0,200}?[A-Za-z0-9+/]{40}", re.DOTALL
)
_SEARCHED_BYTES = 2**20  # all of a ConfigMap, but a dataset may be far too large to read


def refuse_private_key(file: Path) -> None:
    """Raise ConfigError if a file is a private key or an invitation, by its name or contents."""
    try:
        with file.open("rb") as stream:
            start = stream.read(_SEARCHED_BYTES)
    except OSError as error:
        raise unreadable_file_error(file, error) from error

    is_named_like_key = file.name in ("ca.key", "key.pem") or file.suffix == ".invitation"
    if is_named_like_key or _PRIVATE_KEY.search(start):
        problem = f"the devices would get {file}, which contains a private key"
        raise ConfigError(f"{problem}; keep keys apart from the experiment's files")


def refuse_seed(file: Path) -> None:
    """Raise ConfigError if a file is an experiment file or the record of a run."""
    if file.name == RESOLVED_FILE or _is_experiment_file(file):
        problem = f"the devices would get {file}, which contains the seed of an experiment"
        raise ConfigError(f"{problem}; list only the files that they need", key="devices.files")


def _is_experiment_file(file: Path) -> bool:
    if file.suffix != ".toml":
        return False
    try:
        tables = tomllib.loads(file.read_text("utf-8-sig"))
    except ValueError:
        return False
    return tables.keys() >= {"rounds", "devices", "problem"}
