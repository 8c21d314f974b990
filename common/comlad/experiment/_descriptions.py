"""The lines that tell the user which settings were filled in, and which override the preset."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from comlad.config import inline_toml
from comlad.experiment._defense import (
    DEFAULT_DEFENSE,
    DefaultSource,
    aggregator_line,
    gradient_estimator,
    robust_aggregator,
)
from comlad.experiment._experiment import Experiment
from comlad.experiment._toml_tables import write_experiment


@dataclass(frozen=True, slots=True)
class DescriptionLine:
    """A line that a program shows before a run.

    Attributes:
        is_surprising: Whether the experiment file suggests a different method. Even a quiet
            program shows such a line.
    """

    text: str
    is_surprising: bool = False


def describe_filled_in(experiment: Experiment) -> list[DescriptionLine]:
    """The settings that a preset, f, [audit] or coding.load has filled in, one line per table.

    The line of `describe_overridden` comes last.
    """
    lines = []
    for source in experiment.filled_in:
        for text in _describe_source(experiment, source):
            lines.append(DescriptionLine(text, is_surprising=source == DEFAULT_DEFENSE))

    if overridden := describe_overridden(experiment):
        lines.append(DescriptionLine(overridden, is_surprising=True))
    return lines


def describe_default_defense(experiment: Experiment) -> str | None:
    """The lines of `describe_filled_in` about the defense that f > 0 has selected, joined."""
    if not experiment.has_default_defense:
        return None
    return "; ".join(_describe_source(experiment, DEFAULT_DEFENSE))


def suggest_default_defense(experiment: Experiment) -> str:
    """The settings that give the default defense to an experiment with a different aggregator."""
    line = aggregator_line(robust_aggregator(trains_locally=experiment.trains_locally))
    has_own_method = "estimator" in experiment.chosen or "preset" in experiment.chosen
    if has_own_method or experiment.trains_locally:
        return line
    if estimator := gradient_estimator(experiment.devices, experiment.sampling, experiment.step):
        return f"{line} and estimator = {inline_toml(estimator)}"
    return line


def describe_overridden(experiment: Experiment) -> str | None:
    """A line that names the parts of the preset that the user's settings override, if any."""
    if not experiment.overridden_tables:
        return None
    tables = ", ".join(f"[{name}]" for name in experiment.overridden_tables)
    return f'preset "{experiment.preset_name}" is overridden by your settings in {tables}'


def describe_surprises(experiment: Experiment) -> list[str]:
    """The lines that even a quiet program shows, because the file suggests a different method."""
    return [line.text for line in describe_filled_in(experiment) if line.is_surprising]


def _describe_source(experiment: Experiment, source: DefaultSource) -> Iterator[str]:
    """Yield a line for each table in which the source has filled in settings."""
    tables = write_experiment(experiment)
    values = {}
    for key in experiment.filled_in[source]:
        value: Any = tables
        for name in key.split("."):
            value = value.get(name)
        if value is not None:
            values[key] = value

    for _, keys in groupby(values, lambda key: key.partition(".")[0]):
        settings = [f"{key} = {inline_toml(values[key])}" for key in keys]
        yield f"{source.label} sets {', '.join(settings)}"
