"""Warnings about [downlink]."""

from collections.abc import Iterator

from comlad.algorithms.coding import task_mode
from comlad.algorithms.compression import TopK
from comlad.errors import Notice
from comlad_server.setup import PreparedRun


def downlink_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn about settings that defeat their own purpose.

    Warns:
        downlink-keep-saves-nothing: The indices of the kept coordinates take as many bytes as the
            omitted values.
            Fix: Lower or remove `downlink.keep`.
        permutation-reveals-tasks: `downlink.permutation = "own"` cannot hide rotating tasks,
            because each device gets all subsets in turn.
            Fix: Set `coding.tasks = "redrawn"`, or remove `downlink.permutation`.
    """
    stage = prepared.method.downlink
    settings = stage.settings
    dimension = prepared.objective.dimension

    if settings.keep is not None:
        count = TopK(settings.keep).kept_count(dimension)
        if count < dimension and not stage.is_sparse_shorter(count, dimension):
            yield Notice(
                "downlink-keep-saves-nothing",
                f"[downlink] keep = {settings.keep} saves no bytes, because the indices "
                "cost as much as the omitted values; lower or remove downlink.keep",
            )

    if settings.permutation == "own" and task_mode(prepared.method.coding) == "rotating":
        yield Notice(
            "permutation-reveals-tasks",
            '[downlink] permutation = "own" does not hide rotating tasks, because a device '
            'gets all subsets in turn; set coding.tasks = "redrawn", or remove '
            "downlink.permutation",
        )
