"""Local training in a run that keeps only the signs of the updates.

A vote turns every update into a full step, and so does a sign quantizer without error feedback.
Weight decay and an optimizer's momentum also move the weights that the data never uses. These
changes are tiny, but their signs are constant, so full steps would erase such weights. In these
runs, local training therefore reports no change for a weight without a gradient.
"""

from dataclasses import dataclass

from comlad.errors import Notice


@dataclass(frozen=True, slots=True)
class Signs:
    """Tells a training script that the run keeps only the signs of its updates.

    Args:
        votes: The aggregator is a vote, which also discards the scales that a quantizer sends.
        vote_step: A lower bound on the distance by which the first vote moves a weight, without
            warmup; 0 if it is unknown.
    """

    votes: bool = False
    vote_step: float = 0.0


def ignored_setting_notice(problem: str, fix: str) -> Notice:
    """The warning about a setting of the local optimizer whose effect is lost with the magnitudes.

    Warns:
        optimizer-setting-ignored: The run keeps only the signs of the updates. Local learning rates
            therefore do not set the size of a step, and weight decay skips unused weights.
            Fix: If the setting matters, use `preset = { kind = "diloco", bits = 4 }`.
    """
    preset = 'preset = { kind = "diloco", bits = 4 }'
    return Notice("optimizer-setting-ignored", f"{problem}; {fix}, or use {preset}")


def skipped_decay_notice(weight_decay: float) -> Notice:
    """The warning about a weight decay that the user has chosen."""
    return ignored_setting_notice(
        f"weight_decay = {weight_decay:g} is not applied to weights without a gradient, because "
        "this run keeps only the signs of the updates, which would erase these weights",
        fix="set weight_decay to 0",
    )
