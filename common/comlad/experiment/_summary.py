"""The summary of a run: the contents of summary.json."""

from collections.abc import Mapping
from typing import Any

from comlad.coding import DecodableCoding
from comlad.engine import ServerState, byzantine_devices
from comlad.experiment._experiment import Experiment
from comlad.experiment._model_quality import diagnose
from comlad.experiment._toml_tables import write_experiment
from comlad.method import Method
from comlad.problems import Data, Objective
from comlad.runs import FAULTS, Metrics, Totals, metrics_to_json, model_sha256, overhead


def summarize(
    experiment: Experiment,
    method: Method,
    data: Data,
    evaluated: Objective,
    *,
    state: ServerState,
    samples: Mapping[int, int],
    initial: Metrics,
    totals: Totals,
) -> dict[str, Any]:
    """The keys of summary.json that do not depend on the engine.

    `state` is the server's final state, and `samples` are the counts behind the weights. `initial`
    holds the metrics of x_0, and is empty if the server cannot evaluate models.
    """
    result: dict[str, Any] = {"experiment": write_experiment(experiment), "rounds": state.round}
    result |= metrics_to_json(totals.metrics) | {"initial": metrics_to_json(initial)}
    if initial:
        result["loss"] = {"initial": initial["loss"], "final": (totals.metrics or initial)["loss"]}
        if totals.evaluated < state.round:  # the run ended between two evaluations
            result["evaluated"] = totals.evaluated
        elif state.round >= experiment.rounds:
            result |= diagnose(
                experiment, data, evaluated, state.model, initial=initial, totals=totals
            )
    if method.state.is_stateful:
        result["memory"] = _state_size(method)
    # As configured: the server cannot know what a device actually did.
    if not experiment.devices.redraw:
        byzantine = sorted(byzantine_devices(experiment.devices, experiment.seed))
        result["configured_byzantine"] = byzantine
    if samples:
        result["weights"] = _weights(experiment, samples)
    if experiment.privacy is not None:
        result["privacy"] = experiment.privacy.guarantee(experiment.rounds)
    if totals.skipped:
        result["skipped"] = {"rounds": totals.skipped, "last": totals.last_skipped}
    result |= _about_devices(experiment, method, totals)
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


def _about_devices(experiment: Experiment, method: Method, totals: Totals) -> dict[str, Any]:
    """The keys about lost states, claims, audits and arithmetic, if they apply."""
    result: dict[str, Any] = {}
    if any(totals.recovered) and not method.state.is_recoverable:
        result["lost_states"] = {str(i): times for i, times in enumerate(totals.recovered) if times}
    if any(totals.claimed):
        result["claimed"] = {str(i): dict(claim) for i, claim in enumerate(totals.claimed) if claim}
    if experiment.audit is not None:
        counts = {"replies": totals.audited, "state_bytes": totals.state_bytes}
        result["audit"] = {**counts, "caught": totals.findings}
    if totals.unlike:
        result["unlike"] = dict(totals.unlike)
    return result


def _weights(experiment: Experiment, samples: Mapping[int, int]) -> dict[str, Any]:
    """The weight of each device, F, and the devices that have or claim too many samples."""
    weighting = experiment.weighting(samples)
    return {
        "by_device": {str(device): weight for device, weight in weighting.weights.items()},
        "tolerated": weighting.byzantine(),
        "unprotected": weighting.unprotected(experiment.aggregator),
        "overstated": sorted(weighting.overstated),
        "warnings": weighting.warnings(experiment.aggregator),
    }


def _streams(totals: Totals) -> list[dict[str, Any]]:
    """The bytes that devices share, at the layers that were counted in the whole run."""
    streams = sorted(map(dict, totals.streams.values()), key=lambda stream: stream["devices"])
    for stream in streams:
        for way, layers in totals.bytes.items():
            stream[way] = {layer: count for layer, count in stream[way].items() if layer in layers}
    return streams


def _state_size(method: Method) -> dict[str, Any]:
    """The memory of the per-device states: on the server for all devices, and on one device."""
    server, device = method.estimator.state_size.server, method.state.vectors
    vector = method.dtype.itemsize * method.width
    return {
        "server": {"vectors": server, "bytes": method.device_count * server * vector},
        "device": {"vectors": device, "bytes": device * vector},
    }
