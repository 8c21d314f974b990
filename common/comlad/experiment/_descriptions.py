"""The lines that tell the user which settings were filled in, and which override the preset."""

import json
import re
from itertools import groupby
from typing import Any

from comlad.experiment._defense import DEFAULT_DEFENSE
from comlad.experiment._experiment import Experiment
from comlad.experiment._toml_tables import write_experiment


def describe_filled_in(experiment: Experiment) -> list[str]:
    """The settings that a preset, f, [audit] or coding.load has filled in, one line per table.

    The line of `describe_overridden` comes last.
    """
    lines = []
    for source, keys in experiment.filled_in.items():
        settings = []
        for key in keys:
            value: Any = write_experiment(experiment)
            for name in key.split("."):
                value = value.get(name)
            if value is not None:
                as_toml = re.sub(r'"(\w+)": ', r"\1 = ", json.dumps(value))  # "a": 1 → a = 1
                settings.append(f"{key} = {as_toml}")
        for _, group in groupby(settings, lambda setting: setting.partition(".")[0]):
            lines.append(f"{source} sets {', '.join(group)}")

    if overridden := describe_overridden(experiment):
        lines.append(overridden)
    return lines


def describe_default_defense(experiment: Experiment) -> str | None:
    """The line of `describe_filled_in` about the aggregator that f > 0 has selected, if any."""
    if DEFAULT_DEFENSE not in experiment.filled_in:
        return None
    return next(line for line in describe_filled_in(experiment) if line.startswith(DEFAULT_DEFENSE))


def describe_overridden(experiment: Experiment) -> str | None:
    """A line that names the parts of the preset that the user's settings override, if any."""
    if not experiment.overridden_tables:
        return None
    tables = ", ".join(f"[{name}]" for name in experiment.overridden_tables)
    return f'preset "{experiment.preset_name}" is overridden by your settings in {tables}'


def describe_surprises(experiment: Experiment) -> list[str]:
    """The lines that even a quiet program shows, because the file suggests a different method."""
    lines = [describe_default_defense(experiment), describe_overridden(experiment)]
    return [line for line in lines if line is not None]
