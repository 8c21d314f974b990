"""Name the derived settings in which the variants of a study differ.

A setting is *derived* if the study leaves it to a preset or a default. Defaults follow other
settings. For example, only a variant that names no aggregator gets worker momentum, which can
matter more than the aggregator.
"""

from collections.abc import Collection, Sequence
from typing import Any

from comlad.config.toml import inline_toml
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import write_experiment
from comlad.problems.datasets import SampleData
from comlad.rounds.attacker import default_target
from comlad_cli.study.file import Labels, Study, leaves

# By default, these keys only repeat those of the server's aggregator.
_OMITTED_PREFIX = "attack.aggregator."


def describe_derived_settings(study: Study) -> list[str]:
    """The items of a Markdown list. Each names some variants, and the settings that they share."""
    # A label that sets a `kind` drops the other keys of that table, which may then have no value.
    unset = dict.fromkeys(key for key, _ in leaves(study.experiment))
    variants = []
    values: dict[str, list[Any]] = {}  # of each key, in the variants that have this key
    variants_by_setting: dict[tuple[str, str], list[Labels]] = {}  # by derived key and value
    for variant, experiment in study.valid_variants():
        labels = tuple(variant.labels.values())
        variants.append(labels)
        written = dict(leaves(experiment.chosen))
        for key, value in (unset | _settings_of(experiment)).items():
            values.setdefault(key, []).append(value)
            if key not in written and not key.startswith(_OMITTED_PREFIX):
                text = f"`{key}` unset" if value is None else f"`{key} = {inline_toml(value)}`"
                variants_by_setting.setdefault((key, text), []).append(labels)

    settings_by_name: dict[str, list[str]] = {}
    for (key, text), selected in variants_by_setting.items():
        has_several_values = any(value != values[key][0] for value in values[key])
        # Each kind of attack has its own keys, which would bury the settings of the methods.
        is_absent_elsewhere = len(values[key]) < len(variants) and not key.startswith("attack.")
        if has_several_values or is_absent_elsewhere:
            name = _name_of(selected, variants)
            settings_by_name.setdefault(name, []).append(text)
    return [f"- {name}: {', '.join(settings)}" for name, settings in settings_by_name.items()]


def _settings_of(experiment: Experiment) -> dict[str, Any]:
    """All settings by dotted key, including defaults that are decided only when a run starts."""
    defaults: dict[str, Any] = {"devices.tolerate": experiment.devices.byzantine_count}
    if isinstance(experiment.problem, SampleData):
        defaults["problem.split_among"] = "honest" if experiment.splits_among_honest else "all"
    if experiment.attack is not None:
        defaults["attack.replaces"] = default_target(experiment.estimator)
    return defaults | dict(leaves(write_experiment(experiment)))


def _name_of(selected: Collection[Labels], variants: Sequence[Labels]) -> str:
    """Name some of the variants, without the axes that are not needed to tell them apart."""
    others = set(variants).difference(selected)
    axes = list(range(len(variants[0])))
    for axis in tuple(axes):
        remaining = [each for each in axes if each != axis]
        if set(_names(selected, remaining)).isdisjoint(_names(others, remaining)):
            axes = remaining
    return "; ".join(dict.fromkeys(_names(selected, axes)))


def _names(variants: Collection[Labels], axes: Sequence[int]) -> list[str]:
    """Name each variant by its labels on the axes at these positions."""
    return [", ".join(labels[axis] for axis in axes) for labels in variants]
