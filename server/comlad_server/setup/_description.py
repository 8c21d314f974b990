"""The lines that describe a run before it starts."""

from comlad.algorithms.coding import task_mode
from comlad.config import format_ids
from comlad.experiment import DescriptionLine, describe_filled_in
from comlad_server.setup._features import features_of
from comlad_server.setup._loaded import LoadedRun


def describe_run(run: LoadedRun) -> list[DescriptionLine]:
    """The lines to show before a run: its data, participants and presets."""
    participants = run.experiment.devices.describe_participants()
    texts = {"data": describe_data(run), "devices": participants}
    lines = [DescriptionLine(f"{label}: {text}") for label, text in texts.items() if text]
    if method := describe_filled_in(run.experiment):
        lines.append(method)
    for feature in features_of(run):
        lines += [DescriptionLine(text) for text in feature.describe()]
    return lines


def describe_data(run: LoadedRun) -> str | None:
    """Describe the samples and their assignment in one line; None if there are no samples."""
    subset_count = run.experiment.subsets_per_device
    tasks = task_mode(run.experiment.coding)
    subsets = "one subset" if subset_count == 1 else f"{subset_count} subsets"
    if run.data.copies and not run.experiment.byzantine.issuperset(run.data.copies):
        ids = format_ids(run.data.copies)
        assignment_text = (
            f"each device keeps one subset, except that [devices] data_copies gives {ids} "
            "random copies"
        )
    elif run.data.copies:
        assignment_text = (
            "each honest device keeps one subset, and Byzantine devices get random copies"
        )
    elif tasks == "fixed":
        assignment_text = f"each device keeps {subsets}"
        if run.experiment.devices.byzantine_count:
            assignment_text += ", including the attackers"
    else:
        assignment_text = f"each device gets {subsets} per round"
        if tasks == "redrawn":
            assignment_text += ", at random"
        elif tasks == "rotating":
            assignment_text += ", in rotation"
    return run.data.describe(assignment_text)
