"""The meaning of a metric's name: its direction, its unit and its importance for the verdict.

comlad does not guess whether a metric should rise or fall. It compares only the metric that
[evaluation] names, and those with a standard name. A name may have a prefix, as in "kl_loss",
and it may name its samples before or after the metric, as in "val_loss" or "Accuracy/test".

A *loss* is the training objective, or a function of it. Any other compared metric is a *task
metric*, such as the accuracy.
"""

import math
import re
from collections.abc import Collection

from comlad.rounds.evaluation import SITE_PREFIX, Evaluation, is_local_metric
from comlad.system.printable import printable

# The standard names, in the order of their importance.
HIGHER_IS_BETTER = ("balanced_accuracy", "accuracy", "r2", "f1", "auc")
_LOSSES = ("held_out_loss", "loss", "perplexity")
_STANDARD_NAMES = (*HIGHER_IS_BETTER, "rmse", *_LOSSES)
_STANDARD_ENDING = re.compile(f"(?:^|_)({'|'.join(_STANDARD_NAMES)})$")
_SPELLINGS = {
    **dict.fromkeys(("acc", "acc1", "top1"), "accuracy"),
    **dict.fromkeys(("auroc", "rocauc"), "auc"),
    "ppl": "perplexity",
}
# A name with one of these words still describes the whole model on its usual task.
_NEUTRAL_WORDS = frozenset(
    ("test", "val", "valid", "validation", "eval", "dev", "clean", "main", "global", "total")
) | {"train", "training", "mean", "avg", "macro", "roc", "score"}

# A share above this value is a percentage. A sum of rounded fractions can exceed 1 slightly.
_MAX_FRACTION = 1.001


def standard_name(name: str) -> str | None:
    """The standard name with which a name ends, such as "accuracy" for "test/acc"."""
    match = _STANDARD_ENDING.search(_essential_words(name))
    return match[1] if match else None


def _essential_words(name: str) -> str:
    """The words of a name that are not neutral, in their standard spelling and joined by "_"."""
    text = name.removeprefix(SITE_PREFIX).lower()
    text = re.sub("(acc|top)[@_-]1", r"\g<1>1", text)
    words = [_SPELLINGS.get(word, word) for word in re.findall("[a-z0-9]+", text)]
    # "top1_acc" names the accuracy twice.
    return "_".join(dict.fromkeys(word for word in words if word not in _NEUTRAL_WORDS))


def _is_plain(name: str) -> bool:
    """Return True for a name such as "val_loss", but not for "kl_loss" or "backdoor_accuracy"."""
    return _essential_words(name) in _STANDARD_NAMES


def uses_training_samples(name: str) -> bool:
    return "train" in name.lower() or is_local_metric(name)


def is_loss(name: str) -> bool:
    return standard_name(name) in _LOSSES


def sign_of_worsening(name: str, evaluation: Evaluation) -> int:
    """Return 1 if a higher value is worse, −1 if it is better, and 0 if that is unknown."""
    if name == evaluation.monitored:
        return 1 if evaluation.minimize else -1
    standard = standard_name(name)
    if standard is None:
        return 0
    return -1 if standard in HIGHER_IS_BETTER else 1


def full_score(name: str, highest: float) -> float:
    """The size of a perfect score, given the highest value that the metric has had."""
    if highest <= _MAX_FRACTION:
        return 1
    return 100 if standard_name(name) in HIGHER_IS_BETTER else highest


def as_fraction(share: float) -> float:
    """Convert a share that may be a percentage."""
    return share if share <= _MAX_FRACTION else share / 100


def in_words(name: str) -> str:
    """A metric's name for a sentence, such as "held-out loss"."""
    return printable(name).replace("held_out", "held-out").replace("_", " ")


def format_score(name: str, value: float | None) -> str:
    if value is None or not math.isfinite(value):
        return "–"
    return f"{value:.1%}" if is_share(name, value) else f"{value:.4g}"


def is_share(name: str, value: float) -> bool:
    """Return True if the value is a fraction of the samples, and is shown as a percentage."""
    # A script may already report its accuracy in percent.
    return name.endswith(("accuracy", "success_rate")) and 0 <= value <= 1


def importance(name: str, evaluation: Evaluation) -> tuple[bool, bool, bool, int]:
    """A sort key: the monitored metric, then the task metrics, then the losses."""
    standard = standard_name(name)
    rank = 0 if standard is None else _STANDARD_NAMES.index(standard)
    return name != evaluation.monitored, is_loss(name), uses_training_samples(name), rank


def compared_names(names: Collection[str], evaluation: Evaluation) -> list[str]:
    """The metrics of the global model whose direction is known, the most important one first."""
    known = [
        name
        for name in sorted(names)
        if sign_of_worsening(name, evaluation) and not is_local_metric(name)
    ]
    # A term of the loss, or the accuracy on one class or on a backdoor, can move in any direction.
    held_out = [name for name in known if not uses_training_samples(name)]
    plain = {standard_name(name) for name in held_out if _is_plain(name)}
    known = [
        name
        for name in known
        if name == evaluation.monitored or _is_plain(name) or standard_name(name) not in plain
    ]

    # With rare classes, a model that always predicts one class has a high plain accuracy, and one
    # that guesses can have a higher F1 score than a trained model.
    if any(standard_name(name) == "balanced_accuracy" for name in known):
        known = [
            name
            for name in known
            if name == evaluation.monitored or standard_name(name) not in ("accuracy", "f1")
        ]
    return sorted(known, key=lambda name: importance(name, evaluation))
