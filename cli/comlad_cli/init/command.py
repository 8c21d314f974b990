"""The function behind `comlad init`. It never replaces a file."""

import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from comlad.config.checks import read_file, require_packages
from comlad.config.toml import inline_toml
from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad.system.files import write_file
from comlad_deploy.script_model import inspect_script

_EXPERIMENT = Path("experiment.toml")
_TEMPLATES = Path(__file__).with_name("templates")

_WRAPPED_LOOP = """
    import comlad

    with comlad.join(model) as run:
        for round in run:
            ...  # take a fixed number of steps on the data of device number run.device
            round.send(samples=len(dataset))
"""


def init_experiment(script: Path | None, arguments: Sequence[str]) -> Iterator[str]:
    """Write experiment.toml to the current directory, and yield the lines to print.

    Args:
        script: A training script; None for the handwritten digits.
        arguments: The command-line arguments of the script.

    Raises:
        ConfigError: The script cannot be used, or a file would be replaced.
        ScriptError: The script has failed before it called `comlad.join`.
    """
    if script is not None and script.suffix != ".py":
        problem = f"{script} is not a Python script"
        fix = "to train on a data file, write an experiment as in docs/guides/own-model.md"
        raise ConfigError(f"{problem}; {fix}", key="FILE", code="wrong-type")
    if _EXPERIMENT.exists():
        message = f"{_EXPERIMENT} already exists; rename or delete it, or use a different directory"
        raise ConfigError(message, code="exists")

    if script is None:
        yield from _init_digits()
    else:
        yield from _init_script(script, arguments)
    yield f"Next: comlad run {_EXPERIMENT}"


def _init_digits() -> Iterator[str]:
    write_file(_EXPERIMENT, _render("digits.toml.in"))
    yield f"Wrote {_EXPERIMENT}: ten devices learn handwritten digits, and three of them attack."


def _init_script(script: Path, arguments: Sequence[str]) -> Iterator[str]:
    if script.exists():
        _check_uses_comlad(script)
    else:
        require_packages("the example script", "torch", "sklearn")
        write_file(script, _render("train.py.in"))
        yield f"Wrote {script}: an example. Replace its data, model and optimizer with yours."

    command = ["python", script.as_posix(), *arguments]
    text = _render("script.toml.in", name=script.stem, command=command)
    experiment = read_experiment(tomllib.loads(text), Path.cwd())
    inspect_script(experiment, model_file=None)  # fails if the script does not reach comlad.join

    write_file(_EXPERIMENT, text)
    yield f"Wrote {_EXPERIMENT}: four devices run {script}."


def _check_uses_comlad(script: Path) -> None:
    """Refuse to start an ordinary script, which would train to its end and save its results."""
    if b"comlad" not in read_file(script):
        problem = f"{script} does not import comlad"
        fix = "add the import, wrap the training loop as follows, and run this command again"
        raise ConfigError(f"{problem}; {fix}:\n{_WRAPPED_LOOP}", key="FILE", code="missing")


def _render(template: str, **values: object) -> str:
    environment = Environment(
        loader=FileSystemLoader(_TEMPLATES),
        undefined=StrictUndefined,
        keep_trailing_newline=True,
        trim_blocks=True,
    )
    environment.filters["toml"] = inline_toml
    return environment.get_template(template).render(values)
