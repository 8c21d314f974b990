"""The line that names a run's preset or its default defense. resolved.toml has all settings."""

from dataclasses import dataclass
from typing import Any

from comlad.config.saved import RESOLVED_FILE
from comlad.config.toml import inline_toml
from comlad.experiment.defense import AUDIT_DEFAULTS, DEFAULT_DEFENSE
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import write_experiment


@dataclass(frozen=True, slots=True)
class DescriptionLine:
    """A line that a program shows before a run.

    Attributes:
        is_surprising: Whether the experiment file suggests a different method. Even a quiet
            program shows such a line.
    """

    text: str
    is_surprising: bool = False


def describe_filled_in(experiment: Experiment) -> DescriptionLine | None:
    """One line that names the preset, and the settings that f or [audit] has filled in."""
    overridden = describe_overridden(experiment)
    defense = _describe_source(experiment, DEFAULT_DEFENSE)
    preset = overridden
    source = f'preset "{experiment.preset_name}"'
    if source in experiment.filled_in and not overridden:  # a resolved.toml needs no defaults
        preset = f"{source} ({RESOLVED_FILE} lists all settings)"

    parts = [preset, defense, _describe_source(experiment, AUDIT_DEFAULTS)]
    text = "; ".join(part for part in parts if part)
    return DescriptionLine(text, is_surprising=bool(overridden or defense)) if text else None


def describe_overridden(experiment: Experiment) -> str | None:
    """A line that names the parts of the preset that the user's settings override, if any."""
    if not experiment.overridden_tables:
        return None
    tables = ", ".join(f"[{name}]" for name in experiment.overridden_tables)
    return f'preset "{experiment.preset_name}" is overridden by your settings in {tables}'


def describe_surprises(experiment: Experiment) -> list[str]:
    """The lines that even a quiet program shows, because the file suggests a different method."""
    line = describe_filled_in(experiment)
    return [line.text] if line and line.is_surprising else []


def _describe_source(experiment: Experiment, source: str) -> str | None:
    """The settings that a key of `Experiment.filled_in` has filled in, if any."""
    settings = []
    for key in experiment.filled_in.get(source, ()):
        value: Any = write_experiment(experiment)
        for name in key.split("."):
            value = value.get(name)
        if value is not None:
            settings.append(f"{key} = {inline_toml(value)}")
    return f"{source} sets {', '.join(settings)}" if settings else None
