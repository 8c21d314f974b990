"""Warnings about attacks that are weaker than intended, and so make a defense look too good."""

from collections.abc import Iterator

import numpy as np

from comlad.algorithms.aggregation import Aggregation
from comlad.algorithms.attacks import ATTACKS, AttackCapabilities, ReportsNoEffect, Schedule
from comlad.algorithms.optimizers import ScheduledStep, Step
from comlad.errors import Notice
from comlad.experiment import Experiment, ExternalAttack
from comlad.problems import PROBLEMS
from comlad.problems.datasets import weights_by_samples
from comlad_server.setup import PreparedRun

# Below this fraction of the initial learning rate, a single step does little harm.
_MIN_STRIKE_RATE = 0.05
# A trigger has a brightness of at most 1, so it is nearly invisible in images whose pixels exceed
# this value. The pixels of normalized images reach about 3.
_MAX_PIXEL = 10


def attack_warnings(experiment: Experiment) -> Iterator[Notice]:
    """The warnings about [attack] that do not depend on the data."""
    yield from _no_effect_warnings(experiment)
    yield from _attacked_aggregator_warnings(experiment)
    yield from _ignored_weight_warnings(experiment)


def trigger_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if a backdoor trigger barely changes the images.

    Warns:
        trigger-invisible: The pixels are much brighter than the backdoor trigger, so the model can
            hardly learn the trigger.
            Fix: Store the images as uint8, or scale them to the range from 0 to 1.
    """
    if prepared.experiment.trigger is None:
        return

    data = prepared.data
    encoding = data.encoding
    samples = data.train or data.held_out
    pixels = samples.get("features")
    if encoding is None or pixels is None:
        return
    is_image = len(encoding.shape) != 1
    if not is_image or encoding.scales or pixels.dtype == np.uint8:
        return

    largest = pixels.max(initial=0)
    if largest > _MAX_PIXEL:
        yield Notice(
            "trigger-invisible",
            "the trigger is nearly invisible, because its brightness is at most 1 and "
            f"pixels reach {largest:.3g}; store the images as uint8, or scale them to [0, 1]",
        )


def _no_effect_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn about the first reason for which the attack does no harm.

    Warns:
        attack-without-attackers: The experiment has an attack, but no device runs it.
            Fix: Set `devices.byzantine`, or remove `[attack]`.
        attack-schedule-empty: The attack's schedule includes no round of this run.
            Fix: Change `attack.schedule`, or increase `rounds`.
        attack-shifts-all-logits: A constant vector changes no prediction of softmax regression, so
            even the mean withstands this attack.
            Fix: Choose a different `attack.kind`.
        attack-ineffective: The attack has no effect with these settings.
            Fix: Change the setting that the warning names, or choose a different `attack.kind`.
    """
    attack = experiment.attack
    devices = experiment.devices
    schedule = experiment.attack_options.schedule
    if experiment.rounds == 0:  # an evaluation may reuse the file of a training run
        return
    if attack is not None and devices.byzantine_count == 0:
        is_control = bool(devices.data_copies)  # an override has removed the attackers on purpose
        if not is_control:
            text = "[attack] has no effect because [devices] byzantine = 0"
            yield Notice("attack-without-attackers", text)
    elif schedule and schedule.is_empty(experiment.rounds):
        yield Notice(
            "attack-schedule-empty",
            f"[attack] schedule includes none of the rounds 0 to {experiment.rounds - 1}",
        )
    elif _shifts_all_logits(experiment):
        yield Notice(
            "attack-shifts-all-logits",
            "[attack] a constant vector shifts all logits of softmax regression equally, which "
            "changes no prediction, so even the mean withstands it; use a different attack to test "
            "a defense",
        )
    elif isinstance(attack, ReportsNoEffect) and not isinstance(attack, ExternalAttack):
        reason = attack.no_effect(devices.participants, experiment.rounds)
        if reason is not None:
            yield Notice(
                "attack-ineffective", f"[attack] {ATTACKS.kind_of(attack)} has no effect: {reason}"
            )
        else:
            yield from _strike_warnings(experiment)


def _shifts_all_logits(experiment: Experiment) -> bool:
    is_constant = AttackCapabilities.of(experiment.attack).sends_constant
    return is_constant and PROBLEMS.builtin_kind(experiment.problem) == "softmax-regression"


def _strike_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if an attack that waits for a late round may never do any harm.

    Warns:
        strike-too-late: The attack strikes so late that its schedule or the run may have ended, or
            the learning rate is nearly zero.
            Fix: Also try a lower `attack.strike_round`.
    """
    strike_round = getattr(experiment.attack, "strike_round", None)
    if not strike_round:
        return

    schedule = experiment.attack_options.schedule or Schedule()
    last_attack = max(schedule.rounds) if schedule.rounds else schedule.last
    if last_attack is not None and last_attack < strike_round:
        reason = "attack.schedule ends before it"
    elif experiment.evaluation.patience:
        reason = "evaluation.patience may stop the run before it"
    elif _has_decayed(experiment.step, strike_round):
        reason = "the learning rate is then nearly zero"
    else:
        return
    yield Notice(
        "strike-too-late",
        f"[attack] a strike in round {strike_round} may not test the defense, because {reason}; "
        "also try a lower attack.strike_round",
    )


def _has_decayed(step: Step, round: int) -> bool:
    if not isinstance(step, ScheduledStep):
        return False
    return step.rate(round) < _MIN_STRIKE_RATE * step.learning_rate


def _attacked_aggregator_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the attack simulates an aggregator that differs from the server's.

    Warns:
        attack-targets-different-aggregator: The attack is optimized against an aggregator that the
            server does not use, so the result may be too good.
            Fix: Remove `attack.aggregator`.
        attack-lacks-aggregator-state: The attack simulates a stateful aggregator without its state,
            so a better-informed attack may do more harm.
            Fix: Also try an `attack.kind` that does not simulate the aggregator.
    """
    attacked = getattr(experiment.attack, "aggregator", None)
    has_attackers = experiment.devices.byzantine_count > 0 and experiment.rounds > 0
    if not has_attackers or not isinstance(attacked, Aggregation):
        return
    if attacked.to_table() != experiment.aggregator.to_table():
        yield Notice(
            "attack-targets-different-aggregator",
            "[attack] aggregator differs from the server's [aggregator], so the attack is "
            "optimized against the wrong defense, and the result may be too good; to attack the "
            "server's aggregator, remove attack.aggregator",
        )
    elif attacked.uses_previous or attacked.uses_state:
        yield Notice(
            "attack-lacks-aggregator-state",
            "[attack] simulates the aggregator without its state from earlier rounds, so a "
            "better-informed attack may do more harm; also compare attacks that do not simulate it",
        )


def _ignored_weight_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the attack simulates the aggregator without the sample weights.

    Warns:
        attack-ignores-weights: The server weights updates by their sample counts, but the attack is
            optimized against the unweighted aggregator.
            Fix: Also try a different `attack.kind`, or set `problem.weights = "equal"`.
    """
    if weights_by_samples(experiment.problem) and hasattr(experiment.attack, "aggregator"):
        yield Notice(
            "attack-ignores-weights",
            "[attack] is optimized against the unweighted aggregator, so it may be weak here",
        )
