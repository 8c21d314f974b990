"""The comlad-byzantine command: devices that attack."""

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from comlad.attacks import ATTACKS, Attack, UsesHonestVectors
from comlad.config import error_context, load_parts, with_assignments
from comlad.engine import Secrets
from comlad.errors import ConfigError
from comlad.experiment import Command, read_experiment_file
from comlad_device.cli import device_parser, honest_client, run_program

if TYPE_CHECKING:
    from comlad_device._client import Client

__all__ = ["main"]


def main(arguments: list[str] | None = None) -> None:
    """Run Byzantine devices; exits as `run_program` says."""
    run_program("comlad-byzantine", _parser().parse_args(arguments), _client)


def _client(options: argparse.Namespace) -> "Client":
    client = honest_client(options)
    client.attack, client.secrets = _attack(options)
    return client


def _attack(options: argparse.Namespace) -> tuple[Attack, Secrets | None]:
    """Read the attack, and the experiment's secrets if its file is given."""
    if options.experiment is None:
        if options.attack is None:
            raise ConfigError("--attack is missing: give a kind, or --experiment FILE for its own")
        table = with_assignments({"kind": options.attack}, options.set)
        with error_context("--attack"):
            attack = ATTACKS.read(load_parts(table))
        if isinstance(attack, UsesHonestVectors) and attack.uses_honest_vectors:
            raise ConfigError(
                f"--attack {options.attack}: uses the vectors of all honest devices; must be "
                "with --experiment FILE, the server's experiment"
            )
        return attack, None
    settings = [] if options.attack is None else [f"attack.kind={options.attack}"]
    for assignment in options.set:
        of_experiment = "." in assignment.partition("=")[0]
        settings.append(assignment if of_experiment else f"attack.{assignment}")
    with error_context("--experiment"):
        experiment = read_experiment_file(options.experiment, settings)
        if experiment.attack is None or isinstance(experiment.attack, Command):
            raise ConfigError("[attack] kind is missing: give it there or as --attack KIND")
    return experiment.attack, Secrets.of(experiment)


def _parser() -> argparse.ArgumentParser:
    parser = device_parser(
        "comlad-byzantine",
        "Run one or more Byzantine devices in a process, to test a defence.",
    )
    parser.add_argument(
        "--experiment",
        type=Path,
        metavar="FILE",
        help="the server's experiment file: has the attack, the rounds in which these devices are "
        "Byzantine, and what omniscient attacks such as alie need",
    )
    parser.add_argument(
        "--attack",
        metavar="KIND",
        help="the attack (default: that of --experiment): FILE.py:CLASS, or one of "
        + ", ".join(ATTACKS.kinds()),
    )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a parameter of the attack; may be repeated. With --experiment also TABLE.KEY=VALUE: "
        "repeat what the server's --set changes",
    )
    return parser


if __name__ == "__main__":
    main()
