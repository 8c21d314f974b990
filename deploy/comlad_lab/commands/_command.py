"""Declare a subcommand: its help text, its options, and the function that it calls."""

from argparse import ArgumentParser
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import Any

from comlad.errors import ConfigError

Option = Callable[[ArgumentParser], object]

TRACKERS = ("tensorboard", "mlflow", "wandb")


@dataclass(frozen=True, slots=True)
class Command:
    """A subcommand, which passes its options to a function as keyword arguments.

    Args:
        function: "MODULE:NAME". It is imported on use, so that other commands start quickly. If it
            returns a string or an iterator of lines, they are printed.
        packages: The optional modules that the function requires.
        settings: The name in --set of each supported experiment key; None if it takes experiments.
    """

    name: str
    function: str
    summary: str
    description: str
    options: Sequence[Option]
    packages: Sequence[str] = ()
    settings: Mapping[str, str] | None = field(default_factory=dict)

    def add_to(self, add_parser: Callable[..., Any]) -> None:
        parser = add_parser(self.name, help=self.summary, description=self.description)
        parser.settings = self.settings
        for add in self.options:
            add(parser)
        parser.set_defaults(command=self)

    def run(self, options: dict[str, Any]) -> None:
        require_packages(*self.packages)
        if "set" in options:
            options["assignments"] = options.pop("set")
        output = resolve_name(self.function)(**options)
        for line in [output] if isinstance(output, str) else output or ():
            print(line, flush=True)


def option(name: str, metavar: str | None, help: str, **settings: Any) -> Option:
    """An argument that takes a value. Its default, if any, is appended to the help text."""
    if settings.get("action") in ("append", "extend"):
        settings["default"] = []
    elif "default" in settings:
        help += " (default: %(default)s)"
    return lambda parser: parser.add_argument(name, metavar=metavar, help=help, **settings)


def flag(name: str, help: str, dest: str | None = None, action: str = "store_true") -> Option:
    return lambda parser: parser.add_argument(name, help=help, dest=dest, action=action)


def require_packages(*modules: str) -> None:
    """Raise ConfigError unless these modules of the `lab` extra are installed."""
    packages = {"sklearn": "scikit-learn"}
    if missing := [packages.get(name, name) for name in modules if find_spec(name) is None]:
        message = f"missing packages: {', '.join(missing)}; run pip install {' '.join(missing)}"
        raise ConfigError(message, code="not-installed")


JSON = flag("--json", "print the output as JSON", dest="as_json")
