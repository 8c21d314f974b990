"""Refuse a resume that changes settings but runs no round, so that nothing would use them."""

import json
from collections.abc import Mapping
from typing import Any

from comlad.config.saved import read_saved_tables
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.saved_paths import without_locations
from comlad.experiment.toml_tables import write_experiment
from comlad.system.files import exists
from comlad_server.storage.audit_files import added_rounds
from comlad_server.storage.checkpoints import Checkpoint
from comlad_server.training.progress.best_model import Selection

# The tables that a resumed run may change.
_CHANGEABLE_TABLES = ("script", "evaluation", "network", "devices")
# These keys of [devices] have an effect even after the last round, or are not settings of the run.
_ENDING_KEYS = (
    "always_await",
    "command",
    "deadline_s",
    "directory",
    "files",
    "final_model",
    "max_skipped",
    "names",
    "quorum",
    "wait_budget",
)


def check_changes_are_used(checkpoint: Checkpoint | None, experiment: Experiment) -> None:
    """Raise ConfigError if the experiment has new settings, but no round would use them."""
    if checkpoint is None or checkpoint.path is None:
        return
    file = checkpoint.path.parent.parent / "experiment.toml"
    if not exists(file):
        return

    earlier = read_saved_tables(file.parent)
    # The round trip through JSON turns tuples into lists, as in the file.
    current = json.loads(json.dumps(write_experiment(experiment)))
    changed = _changed_keys(
        without_locations(earlier, experiment), without_locations(current, experiment)
    )
    snapshot = checkpoint.snapshot
    rounds = snapshot.round
    has_rounds_left = rounds < experiment.rounds + added_rounds(experiment, snapshot.totals())
    selection = Selection(experiment.evaluation).restored(snapshot.hook_states().get("selection"))

    if has_rounds_left and not selection.should_stop:
        return
    if has_rounds_left and earlier.get("rounds") != experiment.rounds:
        changed.append("rounds")

    if changed:
        raise ConfigError(
            f"the run has ended after {rounds} rounds, so no round would use the new value of "
            f"{', '.join(changed)}; to train on, raise rounds (after an early stop, "
            "evaluation.patience), or begin a new run with --start-from and a different --out",
            key="evaluation.patience" if has_rounds_left else "rounds",
            code="conflict",
        )


def _changed_keys(earlier: Mapping[str, Any], current: Mapping[str, Any]) -> list[str]:
    """The changed keys that only a round can use, such as "script.rate"."""
    changed = []
    for table in _CHANGEABLE_TABLES:
        old = earlier.get(table, {})
        new = current.get(table, {})
        for key in sorted({*old, *new}):
            is_used_anyway = table == "devices" and key in _ENDING_KEYS
            if old.get(key) != new.get(key) and not is_used_anyway:
                changed.append(f"{table}.{key}")
    return changed
