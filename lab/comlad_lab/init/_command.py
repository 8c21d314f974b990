"""The function behind `comlad init`. It never replaces a file."""

import logging
import shlex
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from comlad.config import inline_toml, read_file, require_packages
from comlad.errors import ConfigError, join_names, log_notice
from comlad.experiment import read_experiment
from comlad.problems.datasets import is_table_file
from comlad.system.files import write_file
from comlad_deploy.script_model import inspect_script
from comlad_lab.init._table import plan_table

logger = logging.getLogger(__name__)

_EXPERIMENT = Path("experiment.toml")
_TEMPLATES = Path(__file__).with_name("templates")

_WRAPPED_LOOP = """
    import comlad

    with comlad.join(model) as run:
        for round in run:
            ...  # take a fixed number of steps on the data of device number run.device
            round.send(samples=len(dataset))
"""


def init_experiment(
    source: Path | None, arguments: Sequence[str], label: str | None
) -> Iterator[str]:
    """Write experiment.toml to the current directory, and yield the lines to print.

    Args:
        source: A table or a training script; None for the handwritten digits.
        arguments: The command-line arguments of the script.
        label: The column of the table that the model predicts.

    Raises:
        ConfigError: The source cannot be used, or a file would be replaced.
        ScriptError: The script has failed before it called `comlad.join`.
    """
    is_script = source is not None and source.suffix == ".py"
    if label is not None and (source is None or is_script):
        message = "--label names a column; use it as in comlad init TABLE.csv --label COLUMN"
        raise ConfigError(message, key="--label", code="conflict")
    if arguments and not is_script:
        message = f"only a script takes arguments; remove {shlex.join(arguments)}"
        raise ConfigError(message, key="ARGUMENT", code="conflict")
    if _EXPERIMENT.exists():
        message = f"{_EXPERIMENT} already exists; rename or delete it, or use a different directory"
        raise ConfigError(message, code="exists")

    if source is None:
        yield from _init_digits()
    elif is_script:
        yield from _init_script(source, arguments)
    elif is_table_file(source.name):
        yield from _init_table(source, label)
    else:
        problem = f"{source} is neither a table (.csv, .tsv, .parquet) nor a script (.py)"
        fix = "for other data, run comlad init without a file, and then change problem.data"
        raise ConfigError(f"{problem}; {fix}", key="FILE", code="wrong-type")
    yield f"Next: comlad run {_EXPERIMENT}"


def _init_digits() -> Iterator[str]:
    write_file(_EXPERIMENT, _render("digits.toml.in"))
    yield f"Wrote {_EXPERIMENT}: ten devices learn handwritten digits, and three of them attack."


def _init_table(path: Path, label: str | None) -> Iterator[str]:
    plan = plan_table(path, label)
    # With forward slashes, the experiment also works on a different system.
    text = _render("table.toml.in", name=path.stem, data=path.as_posix(), plan=plan)
    write_file(_EXPERIMENT, text)

    yield f"Wrote {_EXPERIMENT}: a linear model predicts {plan.label!r} ({plan.task})."
    if plan.classes is None:
        yield '  If its values are classes, set problem.kind = "softmax-regression".'
    for column in plan.columns:
        if column.note:
            yield f"  {column.name!r} {column.note}"
    if unchanged := [repr(column.name) for column in plan.columns if not column.note]:
        yield f"  used as numbers: {join_names(unchanged, max_count=30)}"
    for warning in plan.warnings:
        log_notice(logger, warning.with_prefix("warning: "))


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
