"""Warnings about a model in `start_from` that does not suit this run's data."""

import json
from collections.abc import Iterator

import numpy as np

from comlad.errors import Notice, join_names
from comlad.experiment.experiment import Experiment
from comlad.problems.datasets import Encoding, SampleData, Scales
from comlad_server.setup.start import model_file, start_tables

# The largest accepted difference between two runs' feature scales, in standard deviations. A
# different held-out split of the same data shifts the scales by less than this.
_MAX_SHIFT = 0.25


def leakage_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the saved model may have been trained on samples that now evaluate it.

    Warns:
        start-trained-on-held-out: The model in `start_from` may have been trained on samples that
            are now held out, so its metrics may be too good.
            Fix: Split the data as that run did, with `problem.test`, `problem.data_seed` and
            `problem.held_out`.
    """
    start_from = experiment.start_from
    problem = experiment.problem
    if start_from is None:
        return
    if isinstance(problem, SampleData) and problem.test is not None:  # nothing is held out
        return
    data_seed = getattr(problem, "data_seed", None)
    if data_seed is None:
        data_seed = experiment.seed

    try:
        tables = start_tables(start_from)
        earlier = tables["problem"]
        earlier_seed = earlier.get("data_seed", tables["seed"])
    except KeyError:  # the model is a standalone file
        return

    earlier_test = earlier.get("test")
    earlier_fraction = SampleData(held_out=earlier.get("held_out")).held_out_fraction
    holds_out_more = (
        isinstance(problem, SampleData) and earlier_fraction < problem.held_out_fraction
    )
    if earlier_test is not None or earlier_seed != data_seed or holds_out_more:
        yield Notice(
            "start-trained-on-held-out",
            f"start_from = {start_from!r}: that run may have trained on samples that are now held "
            f"out; split the data as it did, with problem.test = {earlier_test or 'unset'}, "
            f"problem.data_seed = {earlier_seed} and problem.held_out = {earlier_fraction}",
        )


def encoding_warnings(start_from: str | None, encoding: Encoding | None) -> list[Notice]:
    """Warn if the saved model was trained with different columns, classes or scales.

    Warns:
        start-has-different-encoding: The model in `start_from` was trained with different columns,
            classes or feature scales, so it does not match this data.
            Fix: Use data with the columns, classes and scales in that run's `model.json`.
            Otherwise, expect training to take as long as from scratch.
    """
    if start_from is None or encoding is None:
        return []
    try:
        text = model_file(start_from).with_name("model.json").read_text("utf-8")
        saved = Encoding.from_json(json.loads(text))
    except OSError, KeyError, TypeError, ValueError:  # the model is a standalone file
        return []

    if saved.columns and encoding.columns and saved.columns != encoding.columns:
        difference = f"the columns {join_names(saved.columns)}, in this order"
    elif saved.class_values.tolist() != encoding.class_values.tolist():
        difference = f"the classes {join_names(saved.classes or ['none'])}, in this order"
    elif _differ(saved.scales, encoding.scales) or _differ(saved.label_scale, encoding.label_scale):
        difference = "different means and standard deviations"
    else:
        return []
    return [
        Notice(
            "start-has-different-encoding",
            f"start_from = {start_from!r}: that run used {difference}, so its model does not match "
            "this data; encode the data the same way, or expect to train as long as from scratch",
        )
    ]


def _differ(saved: Scales | None, current: Scales | None) -> bool:
    """Return True if a mean or a standard deviation has shifted by more than `_MAX_SHIFT`."""
    if saved is None and current is None:
        return False
    if saved is None or current is None or len(saved.means) != len(current.means):
        return True
    shifts = np.abs(np.subtract(saved, current))  # one row of means, and one of deviations
    return bool((shifts > _MAX_SHIFT * saved.deviations).any())
