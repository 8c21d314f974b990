"""Warnings about updates without an effect on the model: stragglers, attacks and skipped rounds."""

from collections.abc import Iterator

from comlad.algorithms.attacks import AttackCapabilities
from comlad.algorithms.coding import task_mode
from comlad.config import describe_devices
from comlad.errors import Notice
from comlad.rounds import fixed_attackers
from comlad_server.advice._left_out import LeftOutDevices
from comlad_server.records import AttackReplies, Totals
from comlad_server.setup import PreparedRun

# An attack gets a warning if its share of accepted updates is below this multiple of the other
# devices' share. The comparison excuses a network that loses the updates of all devices alike.
_MIN_RELATIVE_SHARE = 0.8


def straggler_warnings(run: PreparedRun, totals: Totals) -> list[Notice]:
    """Warn about stragglers that were left out, or counted in fewer than half of the steps.

    Warns:
        updates-mostly-stale: A device's replies mostly arrived after the grace period, so the model
            has seen little of its data.
            Fix: Raise or remove `devices.grace`.
        replies-mostly-missing: In simulated time, a device was too slow or absent in most rounds.
            Fix: Raise `devices.deadline_s` or `devices.grace`, or check the speeds and absences in
            `[network]`.
    """
    devices = run.experiment.devices
    attackers = fixed_attackers(devices, run.experiment.seed)
    warnings = LeftOutDevices(devices, attackers).summary(totals)
    # Some codings assign the data to the devices anew in every round. Other devices then also train
    # on a straggler's data, so no further warning is needed.
    if task_mode(run.experiment.coding) in ("redrawn", "rotating"):
        return warnings

    rarely_counted = totals.rarely_counted(attackers)
    records = [totals.by_device[device] for device in rarely_counted]
    late = [each.device for each in records if each.sums.late_replies and not each.is_mostly_absent]
    if late:
        warnings.append(
            Notice(
                "updates-mostly-stale",
                f"{_describe_usage(late, totals)}: the replies arrive after the grace period; "
                "raise or remove [devices] grace to wait for them",
                devices=tuple(late),
            )
        )

    silent = sorted(set(rarely_counted).difference(late))
    # This warning is only for simulated time. On a real network, the server logs missing replies.
    if silent and totals.simulated_seconds is not None:
        key = "deadline_s" if devices.grace is None else "grace"
        warnings.append(
            Notice(
                "replies-mostly-missing",
                f"{_describe_usage(silent, totals)}: the replies were too slow or absent during "
                f"{totals.simulated_seconds:,.1f} simulated seconds; set a larger [devices] {key} "
                "to wait for them, or check the speeds and absences in [network]",
                devices=tuple(silent),
            )
        )
    return warnings


def _describe_usage(devices: list[int], totals: Totals) -> str:
    """Describe in how many rounds the updates of these devices were used."""
    highest_count = max(totals.by_device[i].sums.counted for i in devices)
    bound = "at most " if len(devices) > 1 else ""
    return f"{describe_devices(devices)} counted in {bound}{highest_count} of {totals.steps} rounds"


def idle_attack_warnings(count: int) -> list[Notice]:
    """Warn if the attack has returned `count` updates, and all were honest.

    An attack may wait on purpose, so only a whole run shows this.

    Warns:
        attack-changed-nothing: Every update of the attack was equal to the honest one, so the
            result says nothing about the defense.
            Fix: Check the keys of [attack], and any condition under which the attack stays honest.
    """
    if not count:
        return []
    text = (
        f"all {count} updates of the attack were equal to the honest ones, so the result "
        "says nothing about the defense; check the attack's parameters, and any "
        "condition under which it stays honest"
    )
    return [Notice("attack-changed-nothing", text)]


def attack_warnings(run: PreparedRun, replies: AttackReplies | None) -> list[Notice]:
    """Warn if too few updates of the simulated attack have arrived.

    Warns:
        attack-did-not-arrive: Many updates of the attack were rejected, late or never sent, so the
            result may overstate the defense.
            Fix: Make the attack send valid updates in time. An attack that is silent on purpose can
            declare the capability `withholds_replies`.
    """
    if replies is None:
        return []
    # If the attack is silent on purpose, only rejections are a problem.
    withholds_replies = AttackCapabilities.of(run.experiment.attack).withholds_replies
    missing = 0 if withholds_replies else replies.expected - replies.accepted - replies.rejected
    due = replies.accepted + replies.rejected + missing
    others_share = (
        replies.others_accepted / replies.others_expected if replies.others_expected else 1
    )
    if replies.accepted >= _MIN_RELATIVE_SHARE * others_share * due:
        return []

    causes = []
    if replies.rejected:
        causes.append(f"the server rejected {replies.rejected} ({replies.reason})")
    if missing and replies.late:
        causes.append(f"{missing} were late or never sent")
    elif missing:
        causes.append(
            f"{missing} were never sent or missed the deadline (an attack that returns None on "
            "purpose can declare the capability withholds_replies)"
        )
    arrived = f"only {replies.accepted}" if replies.accepted else "none"
    warning = Notice(
        "attack-did-not-arrive",
        f"{arrived} of the attack's {replies.expected} updates reached the aggregator, "
        f"so the result may overstate the defense: {', and '.join(causes)}",
    )
    return [warning]


def skipped_round_warnings(totals: Totals) -> Iterator[Notice]:
    """Warn if any rounds were skipped.

    Warns:
        skipped-rounds: Some rounds left the model unchanged, for example because too few devices
            replied.
            Fix: Look up the cause under `skipped` in `rounds.jsonl`. Resume with more `rounds` to
            make up for them.
    """
    if totals.skipped:
        yield Notice(
            "skipped-rounds",
            f"{totals.skipped} of {totals.rounds} rounds were skipped and left the model unchanged "
            '(see "skipped" in rounds.jsonl)',
        )
