"""Warnings about the devices that the last rounds or the site metrics do not cover."""

from collections.abc import Iterator

from comlad.errors import Notice, join_names
from comlad_server.records import MAX_DESCRIBED, Coverage, DeviceReview, name_devices

# A connected device gets a warning if it has missed this many of the last steps, or this share of
# a whole run. A straggler that misses the last of a thousand rounds is not worth one.
_MANY_MISSED_STEPS = 3
_LARGE_MISSED_SHARE = 0.1


def missing_device_warnings(review: DeviceReview, *, is_over: bool) -> list[Notice]:
    """Warn about missing updates and metrics. No warning contains error text from a device."""
    warnings = [
        _absence_warning(review, is_over),
        _final_failure_warning(review),
        _coverage_warning(review),
        _retirement_warning(review),
    ]
    return [warning for warning in warnings if warning]


def _absence_warning(review: DeviceReview, is_over: bool) -> Notice | None:
    """Name the devices whose updates are missing from the last rounds.

    Warns:
        last-rounds-lack-devices: Some devices have not contributed to the last rounds, so the model
            may be worse on their data.
            Fix: Bring the devices back, and resume the run with more `rounds`.
    """
    absent = sorted(_absent_devices(review, is_over))
    if not absent:
        return None

    texts = []
    for device in absent:
        record = review.records[device]
        text = f"last counted in round {record.last_counted}"
        if record.last_counted is None:
            text = "never counted"
        if record.failure is not None:
            text += f" ({record.failure.description})"
        texts.append(f"{name_devices([device], review.devices)} {text}")

    samples = {device: review.records[device].samples for device in review.active}
    coverage = Coverage.of_devices(absent, samples)
    return Notice(
        "last-rounds-lack-devices",
        f"the last rounds lack the updates of {coverage}, so the model may be worse on their "
        f"data: {join_names(texts, MAX_DESCRIBED)}",
        devices=tuple(absent),
    )


def _absent_devices(review: DeviceReview, is_over: bool) -> Iterator[int]:
    totals = review.totals
    threshold: float = _MANY_MISSED_STEPS
    if is_over:
        threshold = min(threshold, _LARGE_MISSED_SHARE * totals.steps)
    for device in review.expected:
        missed = totals.by_device[device].sums.missed
        if missed and (review.records[device].has_left or missed >= threshold):
            yield device


def _final_failure_warning(review: DeviceReview) -> Notice | None:
    """Name the scripts that failed with the final model, unless the coverage names them.

    Warns:
        final-evaluation-failed: A device's script has failed after the last round, before it
            reported metrics of the final model.
            Fix: Fix the error in that device's log. A run with `rounds = 0` and `start_from`
            repeats the evaluation.
    """
    already_named = review.uncovered() if review.has_final_metrics else ()
    texts = []
    failed = []
    for record in review.records:
        failure = record.failure
        has_evaluated = record.claimed.get("round") == review.totals.rounds
        if has_evaluated or record.device in already_named or record.device in review.attackers:
            continue
        if failure and failure.round is None and failure.reason.ends_script:
            texts.append(f"{name_devices([record.device], review.devices)}: {failure.reason}")
            failed.append(record.device)
    if not texts:
        return None
    return Notice(
        "final-evaluation-failed",
        f"the final evaluation has failed on {join_names(texts, MAX_DESCRIBED)}",
        devices=tuple(failed),
    )


def _coverage_warning(review: DeviceReview) -> Notice | None:
    """Name the devices that the latest site metrics do not cover.

    Warns:
        metrics-lack-devices: The latest site metrics do not cover all devices, so they may not be
            comparable with earlier values.
            Fix: Check that the named devices are connected and report metrics. If they need more
            time for the final model, raise `devices.wait_budget`.
    """
    missing = review.uncovered()
    if not missing:
        return None
    evaluation = "final" if review.has_final_metrics else "latest"
    coverage = review.coverage()[review.widest_metric()]
    warning = (
        f"the {evaluation} site metrics cover only {coverage}, "
        f"without {name_devices(missing, review.devices)}"
    )

    if any("metrics" in review.records[device].claimed for device in missing):
        warning += "; an improvement may only reflect the change of devices"
    return Notice("metrics-lack-devices", warning, devices=tuple(sorted(missing)))


def _retirement_warning(review: DeviceReview) -> Notice | None:
    """Name the retired devices that earlier site metrics have covered.

    Warns:
        metrics-span-retirement: Site metrics from before and after a device's retirement cover
            different data.
            Fix: Do not compare values from before the retirement with later values.
    """
    totals = review.totals
    former = [device for device in review.retired if "metrics" in review.records[device].claimed]
    if not former or not totals.sites:
        return None
    return Notice(
        "metrics-span-retirement",
        "site metrics from before and after the retirement of "
        f"{name_devices(former, review.devices)} cover different data, and are not comparable",
        devices=tuple(sorted(former)),
    )
