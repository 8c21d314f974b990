"""Find the warnings of a device process, and the last exception of its script."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from comlad_deploy.agent.messages import Warned, kind_of

_MAX_KINDS = 100  # of the warnings of one process; the launcher drops a host that floods it
_MAX_LINE_LENGTH = 240

# PyTorch prefixes each line of a rank's traceback.
_RANK_PREFIX = re.compile(r"^\[\w+\]: ?")
_EXCEPTION = re.compile(r"[\w.]*(Error|Exception)([:(]|$)")
# Launchers raise these after the script's own exception.
_LAUNCHER_ERRORS = ("ChildFailedError", "CalledProcessError")
# A log line of comlad-device or of torchrun.
_LOG_LINE = re.compile(r"\S+ \S+ (DEBUG|INFO|WARNING) |[EIW]\d{4} ")
_DEVICE_ERROR = re.compile(r"comlad-\w+: ")
# In these reasons, the device knows only that its script has ended.
_UNEXPLAINED = "the script exited"


class WarningFile:
    """Reads the file to which a process and its script append their warnings; see `log_notice`."""

    def __init__(self, path: Path, process: int) -> None:
        self.path = path
        self._process = process
        self._offset = 0
        self._kinds: set[tuple[str, str]] = set()

    def new_kinds(self) -> Iterator[Warned]:
        """Yield the new warnings whose kinds have not occurred before."""
        with suppress(FileNotFoundError), self.path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n"):  # it is still being written
                    return
                self._offset += len(line)
                with suppress(ValueError):  # a full disk has cut off a line
                    code, text = json.loads(line)
                    kind = (code, kind_of(text))
                    if kind not in self._kinds and len(self._kinds) < _MAX_KINDS:
                        self._kinds.add(kind)
                        yield Warned(process=self._process, code=code, text=text)


class LastError:
    """Watches the stderr of a device process for the reason why its script has failed."""

    def __init__(self) -> None:
        self._exception = ""
        self._last_line = ""  # for a script that exits with a message, as argparse does

    def observe(self, line: str) -> None:
        line = line.rpartition("\r")[2]  # a progress bar may precede it
        line = _RANK_PREFIX.sub("", line)
        if not line or line[0].isspace() or _LOG_LINE.match(line) or _DEVICE_ERROR.match(line):
            return

        self._last_line = line[:_MAX_LINE_LENGTH]
        is_from_launcher = line.partition(":")[0].endswith(_LAUNCHER_ERRORS)
        if _EXCEPTION.match(line) and not (is_from_launcher and self._exception):
            self._exception = line

    def explain(self, failure: str) -> str:
        """Add the script's last error to the reason for a failure, unless that has a cause."""
        if _UNEXPLAINED not in failure:
            return failure
        return f"{failure}; it printed: {self._exception or self._last_line or 'nothing'}"
