"""The subcommands of `comlad` and their options."""

from comlad_lab.commands._command import require_packages
from comlad_lab.commands._deployment import COMPOSE, KEYS, KUBERNETES, SPLIT
from comlad_lab.commands._inspection import COMPLETION, LIST, PAGE, REPORT, TRACK, VERIFY, WATCH
from comlad_lab.commands._training import BANDWIDTH, DEMO, PREDICT, REPRODUCE, RUN, STUDY

__all__ = ["COMMANDS", "require_packages"]

# In the order of `comlad --help`.
COMMANDS = (
    *(DEMO, RUN, PREDICT, STUDY, REPRODUCE, BANDWIDTH),
    *(KEYS, COMPOSE, KUBERNETES, SPLIT),
    *(REPORT, VERIFY, PAGE, TRACK, WATCH, LIST, COMPLETION),
)
