"""The commands of comlad: their options, and the calls that they make."""

from comlad_lab.commands._data_files import add_predict, add_split
from comlad_lab.commands._experiments import (
    add_bandwidth,
    add_demo,
    add_list,
    add_page,
    add_report,
    add_reproduce,
    add_run,
    add_study,
    add_track,
    add_verify,
    require_packages,
)
from comlad_lab.commands._hosts import add_compose, add_keys, add_kubernetes, add_watch

__all__ = ["COMMANDS", "require_packages"]

# In the order of comlad --help. Each is called with the `add_parser` of argparse's subcommands, and
# sets the parser's default `run`: a function of the options. That function imports what it needs,
# so that other commands start fast.
COMMANDS = (
    *(add_demo, add_run, add_predict, add_study, add_reproduce, add_bandwidth),
    *(add_keys, add_compose, add_kubernetes, add_split),
    *(add_report, add_verify, add_page, add_track, add_watch, add_list),
)
