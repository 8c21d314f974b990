"""Turn the observations of a script into a verdict for each check, with a fix for each problem."""

import re
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple

from comlad_cli.check.rehearsal import Observations, RestartResult
from comlad_cli.check.tracer import MIN_COORDINATES

Status = Literal["ok", "skipped", "warning", "failed"]

# The effect of a restart must exceed the difference between two restarts by this factor.
_NOISE_FACTOR = 3
# A smaller relative difference may come from a library's choice of kernels in its first calls.
_ROUNDING = 1e-5
# A larger difference between two restarts could hide forgotten state.
_MAX_NOISE = 0.01
# Training can amplify the noise of a GPU's unordered sums to this difference. The noise grows in
# rare jumps, so two restarts may agree far more closely than a third one.
_AMPLIFIED_NOISE = 0.2
# The codes of the warnings that fail a check.
_FROZEN_CODES = {"frozen-tensors-changed"}
_RANK_CODES = {"rank-weights-differ", "rank-metrics-differ"}
# The start of each warning that a script logs.
_LOG_PREFIX = re.compile(r"comlad: (device \d+(, round \d+)?: )?")


class CheckVerdict(NamedTuple):
    """The result of one check. A warning is a likely mistake that a correct script can cause."""

    check: str
    status: Status
    text: str


def judge(observations: Observations) -> list[CheckVerdict]:
    """Return the verdicts of all checks, followed by the other warnings of the script."""
    verdicts = [
        CheckVerdict("weights", *_judge_weights(observations)),
        CheckVerdict("frozen", *_judge_frozen(observations)),
        CheckVerdict("ranks", *_judge_ranks(observations)),
        CheckVerdict("restart", *_judge_restart(observations)),
    ]
    return verdicts + list(_judge_updates(observations))


def _judge_weights(observations: Observations) -> tuple[Status, str]:
    measured = [survival for survival in observations.survivals if survival.is_conclusive]
    if not measured:
        return "skipped", (
            f"this check needs two rounds that change at least {MIN_COORDINATES} values, and "
            "updates that are steady enough to reveal a test perturbation"
        )

    lost = [survival for survival in measured if survival.is_lost]
    if not lost:
        rounds = len(observations.seconds)
        return "ok", f"in {rounds} rounds, training continued from the weights that comlad loaded"

    share = max(min(survival.share for survival in lost), 0)
    finding = f"only {share:.0%} of a test perturbation of the weights was left after training"
    return "warning", (
        f"{finding}. If the script or its optimizer keeps a copy of them, see "
        "docs/guides/own-loop.md#half-precision-and-copies-of-the-weights. This is a false alarm "
        "if each round solves a convex problem to convergence, or computes statistics"
    )


def _judge_frozen(observations: Observations) -> tuple[Status, str]:
    problems = _warning_texts(_FROZEN_CODES, observations)
    if problems:
        return "failed", ". ".join(problems)
    has_frozen = any(tensor.kind == "frozen" for tensor in observations.tensors)
    if not has_frozen or observations.update is None:
        return "skipped", "this check needs frozen tensors and an update"
    return "ok", "the frozen tensors stay unchanged"


def _judge_ranks(observations: Observations) -> tuple[Status, str]:
    problems = _warning_texts(_RANK_CODES, observations)
    if problems:
        return "failed", ". ".join(problems)
    if observations.ranks == 1 or observations.update is None:
        return "skipped", "this check needs several ranks and an update"
    return "ok", f"all {observations.ranks} ranks agree on the weights and the metrics"


def _judge_restart(observations: Observations) -> tuple[Status, str]:
    if observations.restart is None:
        return "skipped", "this check needs a later round in which the script changes the weights"

    effect = observations.restart.effect
    if _is_systematic(observations.restart) and not observations.restart.draws_differently:
        return "failed", (
            f"after a restart, the updates differ by {_percent(effect)}. Pass everything that "
            "carries over between rounds to comlad.join as state=, and seed random generators with "
            "round.seed; see docs/guides/federation.md#keep-state-across-restarts"
        )
    if _depends_on_one_seed(observations.restart):
        return "failed", (
            "the script seeds a global random generator only once, so a restart repeats its "
            "earliest batches. Seed it at the start of every round, as in "
            "torch.manual_seed(round.seed)"
        )
    return _judge_randomness(observations.restart)


def _judge_randomness(restart: RestartResult) -> tuple[Status, str]:
    """The verdict for a restart that shows no forgotten state."""
    largest = max(restart.noise, restart.effect, restart.seed_effect)
    if _is_systematic(restart) or largest > _MAX_NOISE:
        return "skipped", (
            f"the script is not deterministic: its restarts differ by up to {_percent(largest)}. "
            "That is not a fault, but it can hide forgotten state"
        )
    return "ok", f"a restarted script sends the same updates, within {_percent(restart.effect)}"


def _is_systematic(restart: RestartResult) -> bool:
    return restart.effect > _noise_limit(restart)


def _depends_on_one_seed(restart: RestartResult) -> bool:
    return restart.seed_effect > _noise_limit(restart)


def _noise_limit(restart: RestartResult) -> float:
    """The largest difference that a correct script may show."""
    has_gpu_noise = restart.may_use_gpu and restart.noise > 0
    return max(_NOISE_FACTOR * restart.noise, _AMPLIFIED_NOISE if has_gpu_noise else _ROUNDING)


def _judge_updates(observations: Observations) -> Iterator[CheckVerdict]:
    change = None if observations.update is None else observations.update.change
    if change is None or not change.any():
        text = "no round has sent changed weights; train the model, and then call round.send()"
        yield CheckVerdict("updates", "failed", text)

    codes = {warning.code for warning in observations.warnings}
    for text in _warning_texts(codes - _FROZEN_CODES - _RANK_CODES, observations):
        yield CheckVerdict("log", "warning", text)


def _warning_texts(codes: Collection[str], observations: Observations) -> list[str]:
    """The texts of the warnings with these codes. Those that differ only in numbers count once."""
    texts: dict[str, str] = {}
    for warning in observations.warnings:
        if warning.code in codes:
            text = _LOG_PREFIX.sub("", warning.text, count=1)
            texts.setdefault(re.sub(r"\d+", "", text), text)
    return list(texts.values())


def _percent(share: float) -> str:
    return f"{share:.0%}" if share >= 0.01 else f"{100 * share:.1g}%"
