"""The value of the tables whose runs differ in length."""

from comlad import RunResult


def final_accuracy(run: RunResult) -> float:
    """Final test accuracy."""
    # The built-in value "accuracy" stops at the end of the shortest run.
    return run.final["accuracy"]
