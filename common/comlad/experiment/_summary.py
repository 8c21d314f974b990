"""The summary of a run: the contents of summary.json."""

from typing import Any

from comlad.coding import DecodableCoding
from comlad.engine import ServerState, byzantine_devices
from comlad.experiment._loaded import Loaded
from comlad.experiment._model_quality import diagnose
from comlad.experiment._toml_tables import write_experiment
from comlad.method import Method
from comlad.runs import (
    FAULTS,
    Metrics,
    Totals,
    metrics_to_json,
    model_sha256,
    overhead,
    staleness_warnings,
    summarize_staleness,
)


def summarize(
    run: Loaded, method: Method, state: ServerState, initial: Metrics, totals: Totals
) -> dict[str, Any]:
    """The keys of summary.json that depend on neither the engine nor an optional feature.

    `initial` holds the metrics of x_0, and is empty if the server cannot evaluate models.
    """
    experiment = run.experiment
    result: dict[str, Any] = {"experiment": write_experiment(experiment), "rounds": state.round}
    result |= metrics_to_json(totals.metrics) | {"initial": metrics_to_json(initial)}
    if "loss" in initial:  # a user's evaluation function need not return one
        final = (totals.metrics or initial).get("loss")
        result["loss"] = {"initial": initial["loss"], "final": final}
    if initial:
        if totals.evaluated < state.round:  # the run ended between two evaluations
            result["evaluated"] = totals.evaluated
        elif state.round >= experiment.rounds or totals.stopped_early:
            result |= diagnose(run.with_buffers(state.buffers), state.model, initial, totals)
    if totals.simulated_seconds is not None:
        result["simulated_seconds"] = totals.simulated_seconds
    if method.state.is_stateful:
        result["memory"] = _state_size(method)
    # As configured: the server cannot know what a device actually did.
    if not experiment.devices.redraw:
        byzantine = sorted(byzantine_devices(experiment.devices, experiment.seed))
        result["configured_byzantine"] = byzantine
    if totals.skipped:
        result["skipped"] = {"rounds": totals.skipped, "last": totals.last_skipped}
    result |= _about_devices(method, totals)
    if totals.is_asynchronous:
        result["staleness"] = summarize_staleness(totals)
    # With redrawn tasks, the other devices compute on a straggler's data.
    is_redrawn = getattr(experiment.coding, "tasks", None) == "redrawn"
    if not is_redrawn and (found := staleness_warnings(totals, experiment.devices)):
        result["warnings"] = [*found, *result.get("warnings", ())]
    if isinstance(experiment.coding, DecodableCoding):
        result["decode_failed"] = totals.decode_failed
    result |= {
        "model_sha256": model_sha256(state.model, state.buffers),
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


def _about_devices(method: Method, totals: Totals) -> dict[str, Any]:
    """The keys about lost states, claims and arithmetic, if they apply."""
    result: dict[str, Any] = {}
    if any(totals.recovered) and not method.state.is_recoverable:
        result["lost_states"] = {str(i): times for i, times in enumerate(totals.recovered) if times}
    if any(totals.claimed):
        result["claimed"] = {str(i): dict(claim) for i, claim in enumerate(totals.claimed) if claim}
    if totals.sites:
        result["sites"] = totals.sites
    if totals.unlike:
        result["unlike"] = dict(totals.unlike)
    return result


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
