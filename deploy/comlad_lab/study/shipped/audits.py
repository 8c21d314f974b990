"""Two measures for the audit studies."""

from comlad_lab.study import RunResult


def caught(run: RunResult) -> float:
    """Excluded devices."""
    return len(run.caught)


def final_accuracy(run: RunResult) -> float:
    """Accuracy of the final model."""
    return run.final["accuracy"]
