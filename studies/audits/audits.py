"""Measures for the audit studies."""

from comlad import RunResult


def caught(run: RunResult) -> float:
    """Excluded devices."""
    return len(run.caught)


def final_accuracy(run: RunResult) -> float:
    """Accuracy of the final model."""
    return run.final["accuracy"]


def subset_gradients(run: RunResult) -> float:
    """Subset gradients on devices and server."""
    return run.subset_gradients
