"""Format run summaries as text."""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from comlad.config import write_ids
from comlad.privacy import describe_guarantee
from comlad.runs import describe_audits, describe_metrics, printable, readable_bytes

_MAX_RECALLS = 10
_MAX_STRAGGLERS = 4


def devices_in_a_round(summary: Mapping[str, Any]) -> int:
    devices = summary["experiment"]["devices"]
    return int(devices.get("per_round") or devices["count"])


def describe_summary(summary: Mapping[str, Any], directory: Path | None = None) -> str:
    """Format the contents of summary.json in about ten lines."""
    lines = [describe_outcome(summary)]
    if "memory" in summary:
        sizes = (f"{end} {readable_bytes(of['bytes'])}" for end, of in summary["memory"].items())
        lines.append(f"  state     estimator: {', '.join(sizes)}")
    for direction, layers in summary["bytes"].items():
        lines.append(f"  {direction:<8}  {describe_layers(layers)}")
        if direction in summary.get("overhead", {}):
            lines.append(f"            {_describe_overhead(summary['overhead'][direction])}")
    for direction, layers in summary.get("unfinished", {}).get("bytes", {}).items():
        lines.append(f"  of which  {direction} in unfinished rounds: {describe_layers(layers)}")
    lines.append(f"  faults    {describe_faults(summary['faults'])}")
    lines.append(f"  model     sha256 {summary['model_sha256']}")
    if directory is not None:
        lines.append(f"  results   {directory}")
        if (dashboard := directory / "dashboard.html").exists():
            lines.append(f"  dashboard {dashboard}")
    return "\n".join(lines)


def describe_outcome(summary: Mapping[str, Any]) -> str:
    """Format the rounds, metrics, incidents and warnings of summary.json."""
    name = summary["experiment"]["name"]
    rounds = summary["rounds"]
    engine = summary["engine"] + (f", {summary['transport']}" if "transport" in summary else "")
    lines = [f"{name}: {rounds} rounds in {summary['wall_seconds']:.1f} s, engine {engine}"]
    if "simulated_seconds" in summary:
        lines.append(f"  time      {summary['simulated_seconds']:,.2f} s, simulated from [network]")
    if "loss" in summary:
        losses = summary["loss"]["initial"], summary["loss"]["final"]
        initial, end = ("not finite" if loss is None else f"{loss:.6g}" for loss in losses)
        when = f" after {summary['evaluated']} rounds" if "evaluated" in summary else ""
        held_out = summary.get("metrics", {}).get("held_out_loss")
        more = "" if held_out is None else f"; held-out {held_out:.6g}"
        lines.append(f"  loss      {initial} -> {end}{when}{more}")
    elif not summary.get("initial"):
        lines.append("  loss      not measured: the server has no test samples")
    metrics = summary.get("metrics", {}) | {"accuracy": summary.get("accuracy")}
    lines += describe_scores(metrics | {"held_out_loss": None}, summary.get("recall", {}))
    if isinstance(limit := summary["experiment"]["evaluation"]["samples"], int):
        lines.append(f"  evaluated on at most {limit:,} training and {limit:,} held-out samples")
    for label, texts in _optional_sections(summary):
        lines += [f"  {'' if row else label:9} {text}" for row, text in enumerate(texts)]
    return "\n".join(lines)


def _optional_sections(summary: Mapping[str, Any]) -> Iterator[tuple[str, Iterable[str]]]:
    """The label and the lines of each optional entry of summary.json."""
    if sites := summary.get("sites"):
        when = "" if sites["rounds"] == summary["rounds"] else f" after {sites['rounds']} rounds"
        yield "sites", [", ".join(map(printable, describe_metrics(sites["metrics"]))) + when]
    if best := summary.get("best"):
        yield "best", ["{metric} {value:.6g} after {rounds} rounds; saved in best/".format(**best)]
    if summary.get("stopped_early"):
        patience = summary["experiment"]["evaluation"]["patience"]
        yield "stopped", [f"early: no better model in {patience} evaluations"]
    if final := summary.get("final_model"):
        text = f"final model ({readable_bytes(final['bytes'])}) to {len(final['received'])} devices"
        missing = f"; not confirmed: {write_ids(final['missing'])}" if final["missing"] else ""
        yield "sent", [text + missing]
    yield from (("weights", [text]) for text in summary.get("weights", {}).get("warnings", ()))
    if skipped := summary.get("skipped"):
        yield "skipped", ["{rounds} rounds without a step; last reason: {last}".format(**skipped)]
    if failed := summary.get("decode_failed"):
        yield "decoding", [f"failed in {failed} rounds"]
    yield "staleness", _staleness(summary.get("staleness", {}))
    yield "budget", _budget(summary)
    yield "audits", map(printable, describe_audits(summary)) if summary.get("audit") else ()
    yield "privacy", describe_guarantee(summary["privacy"]) if summary.get("privacy") else ()
    yield from (("hosts", [text]) for text in _hosts(summary.get("mismatched_builds", {})))
    if parts := summary.get("network", {}).get("round_seconds"):
        yield "round", [", ".join(f"{part} {seconds:.3f} s" for part, seconds in parts.items())]
    if lost := summary.get("lost_states"):
        yield "restart", [f"{len(lost)} of the devices lost their estimator state"]
    yield "stopped", [summary["stopped"]] if summary.get("stopped") else ()
    yield from (("warning", [text]) for text in summary.get("warnings", ()))


def _hosts(builds: Mapping[str, str]) -> Iterator[str]:
    for build in dict.fromkeys(builds.values()):
        ids = sorted(int(device) for device in builds if builds[device] == build)
        who = f"device{'s' * (len(ids) > 1)} {write_ids(ids)}"
        yield f"{who}: floating-point results differ from the server's ({printable(build)})"


def _staleness(devices: Mapping[str, Any]) -> Iterator[str]:
    """The devices that counted least or were stalest, and the range of the others."""
    ranked = sorted(devices.items(), key=lambda each: (each[1]["counted"], -(each[1]["mean"] or 0)))
    late = [(i, each) for i, each in ranked if each["counted"] < 1 or each["mean"]]
    for device, each in late[:_MAX_STRAGGLERS]:
        text = "" if each["mean"] is None else f", with a mean staleness of {each['mean']:.1f}"
        yield f"device {device} counted in {each['counted']:.0%} of the rounds{text}"
    if others := [each for _, each in late[_MAX_STRAGGLERS:]]:
        counted = others[0]["counted"]
        mean = max(each["mean"] or 0 for each in others)
        text = f"with a mean staleness of at most {mean:.1f}"
        yield f"the others counted in at least {counted:.0%}, {text}"
    elif len(ranked) > len(late):
        yield f"{'the others' if late else 'all devices'} were on time in every round"


def _budget(summary: Mapping[str, Any]) -> Iterator[str]:
    """The devices whose local steps the time budget cut short, the slowest first."""
    slow = [(i, claim) for i, claim in summary.get("claimed", {}).items() if "cut_short" in claim]
    slow.sort(key=lambda each: each[1]["mean_steps"])
    for i, claim in slow[:_MAX_STRAGGLERS]:
        steps = f"{claim['mean_steps']:.1f} of {summary['experiment']['local']['steps']} steps"
        yield f"device {i} stopped early in {claim['cut_short']} replies, after {steps} on average"
    if others := sorted(int(device) for device, _ in slow[_MAX_STRAGGLERS:]):
        yield f"devices that also stopped early: {write_ids(others)}"


def describe_scores(metrics: Mapping[str, Any], recall: Mapping[str, float]) -> list[str]:
    lines = []
    if (accuracy := metrics.get("accuracy")) is not None:
        balanced = metrics.get("balanced_accuracy")
        more = "" if balanced is None else f", balanced {balanced:.4f}"
        lines.append(f"  accuracy  {accuracy:.4f}{more}")
    if recall:
        lowest = sorted(recall, key=recall.__getitem__)[:_MAX_RECALLS]
        shown = ", ".join(f"{name}: {recall[name]:.2f}" for name in recall if name in lowest)
        others = f" (the lowest of {len(recall)})" if len(recall) > len(lowest) else ""
        lines.append(f"  recall    {shown}{others}")
    if metrics.get("r2") is not None:
        lines.append(f"  R²        {metrics['r2']:.4g}")
    if metrics.get("rmse") is not None:
        lines.append(f"  RMSE      {metrics['rmse']:.6g}")
    for name, value in metrics.items():  # perplexity and custom metrics
        if name not in ("accuracy", "balanced_accuracy", "r2", "rmse") and value is not None:
            lines.append(f"  {name:9} {value:.6g}")
    return lines


def describe_layers(layers: Mapping[str, int]) -> str:
    return ", ".join(f"{layer} {readable_bytes(count)}" for layer, count in layers.items())


def describe_faults(faults: Mapping[str, Any]) -> str:
    return (
        f"{faults['missing']} replies missing, {faults['rejected']} rejected, "
        f"{faults['stray']} stray; {faults['strangers']} connections rejected"
    )


def _describe_overhead(overhead: Mapping[str, Any]) -> str:
    text = (
        f"{overhead['messages']} messages: gRPC {readable_bytes(overhead['grpc_prefix'])}, "
        f"HTTP/2 frames about {readable_bytes(overhead['http2_frames'])}, "
        f"other {readable_bytes(overhead['rest'])}"
    )
    if lost := overhead.get("retransmitted"):
        text += f", retransmitted {readable_bytes(lost)} (reported by devices)"
    if "packets" in overhead:
        headers = readable_bytes(overhead["packet_headers"])
        text += f"; {overhead['packets']} packets: headers {headers}"
    return text
