"""Warnings about attacks that are weaker than intended, and so make a defense look too good."""

from collections.abc import Iterator

import numpy as np

from comlad.algorithms.aggregation import Aggregation
from comlad.algorithms.attacks import ATTACKS, AttackCapabilities, ReportsNoEffect, Schedule
from comlad.algorithms.optimizers import ScheduledStep, Step
from comlad.config.arguments import format_ids
from comlad.errors import Notice
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.problems import SoftmaxRegression
from comlad.problems.datasets import weights_by_samples
from comlad_server.setup.prepared import PreparedRun

# Below this fraction of the initial learning rate, a single step does little harm.
_MIN_STRIKE_RATE = 0.05
# A trigger has a brightness of at most 1, so it is nearly invisible in images whose pixels exceed
# this value. The pixels of normalized images reach about 3.
_MAX_PIXEL = 10


def attack_warnings(experiment: Experiment) -> Iterator[Notice]:
    """The warnings about [attack] that do not depend on the data."""
    yield from _no_effect_warnings(experiment)
    yield from _attacked_aggregator_warnings(experiment)
    yield from _retirement_warnings(experiment)


def trigger_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if a backdoor trigger barely changes the images."""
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
        yield _weak_attack_notice(
            "the trigger is nearly invisible, because its brightness is at most 1 and "
            f"pixels reach {largest:.3g}; store the images as uint8, or scale them to [0, 1]",
        )


def _no_effect_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn about the first reason for which the attack does no harm.

    Warns:
        attack-without-attackers: The experiment has an attack, but no device runs it.
            Fix: Set `devices.byzantine`, or remove `[attack]`.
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
        yield _weak_attack_notice(
            f"its schedule includes none of the rounds 0 to {experiment.rounds - 1}; change "
            "attack.schedule"
        )
    elif _shifts_all_logits(experiment):
        yield _weak_attack_notice(
            "a constant vector shifts all logits of softmax regression equally, which changes no "
            "prediction; choose a different attack.kind"
        )
    elif isinstance(attack, ReportsNoEffect) and not isinstance(attack, ExternalAttack):
        reason = attack.no_effect(devices.participants, experiment.rounds)
        if reason is not None:
            yield _weak_attack_notice(f"{ATTACKS.kind_of(attack)} has no effect: {reason}")
        else:
            yield from _strike_warnings(experiment)


def _shifts_all_logits(experiment: Experiment) -> bool:
    is_constant = AttackCapabilities.of(experiment.attack).sends_constant
    return is_constant and type(experiment.problem) is SoftmaxRegression


def _strike_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if an attack that waits for a late round may never do any harm."""
    strike_round = getattr(experiment.attack, "strike_round", None)
    if not strike_round:
        return

    schedule = experiment.attack_options.schedule or Schedule()
    last_attack = max(schedule.rounds) if schedule.rounds else schedule.last
    has_ended = last_attack is not None and last_attack < strike_round
    if has_ended or experiment.evaluation.patience or _has_decayed(experiment.step, strike_round):
        yield _weak_attack_notice(
            f"before the strike in round {strike_round}, attack.schedule or evaluation.patience "
            "may end the attack, or the learning rate may be nearly zero; also try an earlier "
            "strike"
        )


def _has_decayed(step: Step, round: int) -> bool:
    if not isinstance(step, ScheduledStep):
        return False
    return step.rate(round) < _MIN_STRIKE_RATE * step.learning_rate


def _attacked_aggregator_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the attack simulates an aggregator that differs from the server's."""
    attacked = getattr(experiment.attack, "aggregator", None)
    has_attackers = experiment.devices.byzantine_count > 0 and experiment.rounds > 0
    if not has_attackers or not isinstance(attacked, Aggregation):
        return
    if attacked.to_table() != experiment.aggregator.to_table():
        yield _weak_attack_notice(
            "attack.aggregator differs from the server's [aggregator]; remove attack.aggregator"
        )
    elif (
        attacked.uses_previous or attacked.uses_validation or weights_by_samples(experiment.problem)
    ):
        yield _weak_attack_notice(
            "it simulates the aggregator without its previous aggregate, validation samples or "
            "sample weights; also try an attack.kind that does not simulate it"
        )
    elif attacked.uses_state and _has_changing_attackers(experiment):
        yield _weak_attack_notice(
            "it tracks the aggregator's state only roughly if different devices attack in each "
            "round; also try an attack.kind that does not simulate the aggregator"
        )


def _has_changing_attackers(experiment: Experiment) -> bool:
    devices = experiment.devices
    schedule = experiment.attack_options.schedule or Schedule()
    is_sampled = devices.participants < devices.member_count
    return devices.redraw or is_sampled or schedule.turns > 1 or schedule.probability < 1


def _retirement_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if some of the configured attackers are retired."""
    devices = experiment.devices
    retired = tuple(sorted(experiment.byzantine.intersection(devices.retired)))
    if retired and not devices.redraw:
        problem = f"devices.byzantine selects the retired ids {format_ids(retired)}"
        yield _weak_attack_notice(f"{problem}; select different devices in a new run", retired)


def _weak_attack_notice(text: str, devices: tuple[int, ...] = ()) -> Notice:
    """The warning about a weak attack; `text` has the reason and its remedy.

    Warns:
        attack-ineffective: With these settings, the attack is weaker than intended or has no
            effect, so the result may overstate the defense.
            Fix: Change the setting that the message names, or choose a different `attack.kind`.
    """
    return Notice("attack-ineffective", f"[attack] may not test the defense: {text}", devices)
