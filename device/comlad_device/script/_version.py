"""The version of a training script: by default, a digest of its source code.

The digest must be equal on all devices that run the same code. It therefore ignores the directory
and the name of the script, its arguments, line endings, and the versions of Python and of
libraries.
"""

import inspect
import os
import sys
from hashlib import sha256
from pathlib import Path

from comlad.config.checks import require
from comlad.errors import ConfigError
from comlad.plugins.files import import_root, source_digest, source_digests
from comlad.rounds.script_reports import VERSION_REQUIREMENT, is_version

_DIGEST_LENGTH = 8  # hexadecimal digits; the digest detects mistakes, not attacks
_OWN_PACKAGES = ("comlad", "comlad_device")


def script_version(version: str | None) -> str:
    """Check the argument `version` of `comlad.join`, or compute its default.

    The default is empty if the source is not in a file, as in a notebook.

    Raises:
        ConfigError: The version is invalid.
    """
    if version is not None:
        require(is_version(version), "version", version, VERSION_REQUIREMENT)
        return version

    caller = _calling_file()
    if caller is None:
        return ""
    try:
        return source_version(caller, main=_main_file())
    except ConfigError, OSError:  # a file is unreadable
        return ""


def source_version(caller: Path, main: Path | None = None) -> str:
    """The digest of the file that calls `comlad.join`, and of the local files that it imports.

    The `main` script and its imports count too, if it belongs to the same project. Otherwise it is
    a launcher, such as a debugger or the console script of an installed package.
    """
    files = _with_imports(caller)
    if main is not None and main != caller:
        main_files = _with_imports(main)
        if caller in main_files:
            files |= main_files

    # Editors differ in whether they end the last line.
    digests = sorted(source_digest(file.read_bytes().rstrip()) for file in files)
    return sha256(b"".join(digests)).hexdigest()[:_DIGEST_LENGTH]


def _with_imports(file: Path) -> set[Path]:
    root = import_root(file)
    return {root / name for name in source_digests(file)}


def _calling_file() -> Path | None:
    """The source file of the innermost caller outside comlad."""
    frame = inspect.currentframe()
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in _OWN_PACKAGES:
            return _source_file(frame.f_globals.get("__file__"))
        frame = frame.f_back
    return None


def _main_file() -> Path | None:
    return _source_file(getattr(sys.modules.get("__main__"), "__file__", None))


def _source_file(name: str | None) -> Path | None:
    if name is None or not os.path.isfile(name):
        return None
    return Path(name).resolve()  # Python also resolves a link before it looks for imports
