"""The summary of a run: the contents of summary.json."""

import hashlib
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.coding import DecodableCoding
from comlad.engine import ServerState
from comlad.errors import RoundError
from comlad.estimators import can_recover_fully, is_stateful
from comlad.experiment import Experiment, Prepared, byzantine_devices, write_experiment
from comlad.privacy import epsilon_of
from comlad.runs._bytes import overhead
from comlad.runs._metrics import Metrics, metrics_to_json
from comlad.runs._model_quality import diagnose
from comlad.runs._totals import FAULTS, Totals
from comlad.steps import blocks


def model_sha256(model: NDArray[np.float64]) -> str:
    """The SHA-256 of a model as little-endian float64, to compare runs."""
    digest = hashlib.sha256()
    for block in blocks(len(model)):
        digest.update(model[block].astype("<f8", copy=False).data)
    return digest.hexdigest()


def summarise(
    prepared: Prepared, state: ServerState, initial: Metrics, totals: Totals
) -> dict[str, Any]:
    """The keys of summary.json that do not depend on the engine.

    Args:
        prepared: The experiment.
        state: The server's, after the last round.
        initial: The metrics of x_0; empty if the server has no samples to evaluate models on.
        totals: Of all rounds.
    """
    experiment = prepared.experiment
    result: dict[str, Any] = {"experiment": write_experiment(experiment), "rounds": state.round}
    result |= metrics_to_json(totals.metrics) | {"initial": metrics_to_json(initial)}
    if initial:
        result["loss"] = {"initial": initial["loss"], "final": (totals.metrics or initial)["loss"]}
        if totals.evaluated < state.round:  # the run ended between two evaluations
            result["evaluated"] = totals.evaluated
        elif state.round >= experiment.rounds:
            result |= diagnose(prepared, state.model, initial, totals)
    if is_stateful(experiment.estimator):
        result["memory"] = _state_size(prepared)
    # As configured: the server cannot know what a device really did.
    if not experiment.devices.redraw:
        byzantine = sorted(byzantine_devices(experiment.devices, experiment.seed))
        result["configured_byzantine"] = byzantine
    if state.samples:
        result["weights"] = _weights(prepared, state)
    if experiment.privacy is not None:
        result["privacy"] = privacy_promise(experiment)
    if totals.skipped:
        result["skipped"] = {"rounds": totals.skipped, "last": totals.last_skipped}
    result |= _about_devices(prepared, totals)
    if isinstance(experiment.coding, DecodableCoding):
        result["decode_failed"] = totals.decode_failed
    result |= {
        "model_sha256": model_sha256(state.model),
        "bytes": totals.bytes,
        "devices": totals.device_bytes,
        "streams": _streams(totals),
    }
    if added := overhead(totals.bytes, totals.framing):
        result["overhead"] = added
    faults = [{kind: totals.replies[kind][i] for kind in FAULTS} for i in range(totals.devices)]
    by_device = {str(i): counts for i, counts in enumerate(faults) if any(counts.values())}
    return result | {
        "accepted": sum(totals.replies["accepted"]),
        "faults": {**totals.faults, "by_device": by_device},
    }


def _about_devices(prepared: Prepared, totals: Totals) -> dict[str, Any]:
    """The keys with lost states, claims, audits and builds, those that there are."""
    experiment, result = prepared.experiment, dict[str, Any]()
    if any(totals.recovered) and not can_recover_fully(experiment.estimator):
        result["lost_states"] = {str(i): times for i, times in enumerate(totals.recovered) if times}
    if any(totals.claimed):
        result["claimed"] = {str(i): dict(claim) for i, claim in enumerate(totals.claimed) if claim}
    if experiment.audit is not None:
        counts = {"replies": totals.audited, "state_bytes": totals.state_bytes}
        result["audit"] = {**counts, "caught": totals.findings}
    if totals.unlike:
        result["unlike"] = dict(totals.unlike)
    return result


def made_no_step(summary: Mapping[str, Any]) -> bool:
    """Tell from its summary whether a run has reached its last round, and skipped all of them."""
    skipped = summary.get("skipped", {}).get("rounds")
    return "stopped" not in summary and skipped == summary["rounds"]


def check_steps(summary: Mapping[str, Any]) -> None:
    """Raise RoundError for a run that made no step. To a study it is a result like any other."""
    if made_no_step(summary):
        reason = summary["skipped"]["last"]
        raise RoundError(f"no round made a step, so the model is the initial one: {reason}")


def _weights(prepared: Prepared, state: ServerState) -> dict[str, Any]:
    """The weight of each device, F, and the devices that have or state too many samples."""
    experiment = prepared.experiment
    weighting = experiment.weighting(state.samples)
    return {
        "by_device": {str(device): weight for device, weight in weighting.weights.items()},
        "tolerated": weighting.byzantine(),
        "unprotected": weighting.unprotected(experiment.aggregator),
        "overstated": sorted(weighting.overstated),
        "warnings": weighting.warnings(experiment.aggregator),
    }


def privacy_promise(experiment: Experiment, sent: int = 0) -> dict[str, Any]:
    """The key `privacy` of a summary: the promise and its limits.

    Args:
        experiment: One with [privacy].
        sent: The most rounds that a device was sent; more than planned raise ε.
    """
    privacy, rounds = experiment.privacy, experiment.rounds
    assert privacy is not None
    sigma = privacy.sigma(rounds)
    spent: dict[str, Any] = {"epsilon": privacy.epsilon, "rounds": rounds}
    if sent > rounds:
        epsilon = epsilon_of(sent**0.5 / sigma, privacy.delta)
        spent = {"epsilon": float(np.ceil(1e4 * epsilon) / 1e4), "rounds": sent, "planned": spent}
    everybody = "the server, other devices, readers of the model"
    return {
        "mode": privacy.mode,
        **spent,
        "delta": privacy.delta,
        "unit": "record",
        "neighbours": "one record replaced by an empty one",
        "against": everybody if privacy.is_protected else "nobody",
        "clip": privacy.clip,
        "noise": sigma,
        "sampling": "all records",
        "not_covered": [
            "choices made by looking at the data",
            "time that a device takes",
            "earlier runs without a ledger",
            "other runs (the ledgers add them)",
            "the number of records and the columns",
            "the server's own samples",
        ],
    }


def _streams(totals: Totals) -> list[dict[str, Any]]:
    """The bytes that devices share, at the layers that were counted in the whole run."""
    streams = sorted(map(dict, totals.streams.values()), key=lambda stream: stream["devices"])
    for stream in streams:
        for way, layers in totals.bytes.items():
            stream[way] = {layer: count for layer, count in stream[way].items() if layer in layers}
    return streams


def _state_size(prepared: Prepared) -> dict[str, Any]:
    """The memory of estimator states: at the server for all devices, and at one device."""
    size = prepared.experiment.estimator.state_size
    vector = prepared.dtype.itemsize * prepared.width
    devices = prepared.experiment.devices.count
    return {
        "server": {"vectors": size.server, "bytes": devices * size.server * vector},
        "device": {"vectors": size.device, "bytes": size.device * vector},
    }
