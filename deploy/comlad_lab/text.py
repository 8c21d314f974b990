"""Format numbers and run summaries as text."""

import math
from collections.abc import Callable, Iterable, Mapping
from itertools import zip_longest
from pathlib import Path
from typing import Any

from comlad.config import write_ids
from comlad.privacy import describe_guarantee
from comlad.runs import describe_audits, describe_metrics, printable, readable_bytes

_MAX_RECALLS = 10
_MAX_STRAGGLERS = 4

# The label and the text of each line.
Rows = Iterable[tuple[str, str]]


def devices_in_a_round(summary: Mapping[str, Any]) -> int:
    devices = summary["experiment"]["devices"]
    return int(devices.get("per_round") or devices["count"])


def with_error(mean: float, error: float) -> str:
    """Format a mean to two significant digits of its error, such as "0.742 ± 0.022"."""
    if not math.isfinite(mean):
        return "not finite"
    if not math.isfinite(error):
        return f"{mean:.4g}"
    largest = max(abs(mean), error)
    exponent = math.floor(math.log10(largest)) if largest else 0
    power = "" if -4 < exponent < 5 else f"e{exponent}"
    if power:
        mean, error = mean / 10.0**exponent, error / 10.0**exponent
    digits = min(max(1 - math.floor(math.log10(error)), 0), 9) if error else 3
    text = f"{mean:.{digits}f} ± {error:.{digits}f}"
    return f"({text}){power}" if power else text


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
    if unfinished := summary.get("unfinished"):
        for direction, layers in unfinished["bytes"].items():
            lines.append(f"  of which  {direction} in unfinished rounds: {describe_layers(layers)}")
    lines += [
        f"  faults    {describe_faults(summary['faults'])}",
        f"  model     sha256 {summary['model_sha256']}",
    ]
    if directory is None:
        return "\n".join(lines)
    lines.append(f"  results   {directory}")
    if (page := directory / "page.html").exists():
        lines.append(f"  dashboard {page}")
    return "\n".join(lines)


def describe_outcome(summary: Mapping[str, Any]) -> str:
    """Format the rounds, metrics, incidents and warnings of summary.json."""
    transport = f", {summary['transport']}" if "transport" in summary else ""
    lines = [
        f"{summary['experiment']['name']}: {summary['rounds']} rounds in "
        f"{summary['wall_seconds']:.1f} s, engine {summary['engine']}{transport}",
    ]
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
    for key, describe in _SECTIONS.items():
        for label, text in describe(summary) if summary.get(key) else ():
            lines.append(f"  {label:9} {text}")
    return "\n".join(lines)


def _hosts(summary: Mapping[str, Any]) -> Rows:
    builds = summary["unlike"]
    for build in dict.fromkeys(builds.values()):
        ids = sorted(int(device) for device in builds if builds[device] == build)
        who = f"device{'s' * (len(ids) > 1)} {write_ids(ids)}"
        text = f"floating-point results differ from the server's ({printable(build)})"
        yield "hosts", f"{who}: {text}"


def _privacy(summary: Mapping[str, Any]) -> Rows:
    return zip_longest(["privacy"], describe_guarantee(summary["privacy"]), fillvalue="")


def _audits(summary: Mapping[str, Any]) -> Rows:
    return zip_longest(["audits"], map(printable, describe_audits(summary)), fillvalue="")


def _network(summary: Mapping[str, Any]) -> Rows:
    if parts := summary["network"].get("round_seconds"):
        yield "round", ", ".join(f"{part} {seconds:.3f} s" for part, seconds in parts.items())


def _staleness(summary: Mapping[str, Any]) -> Rows:
    """The devices that counted least or were stalest, and the range of the others."""
    ranked = sorted(
        summary["staleness"].items(), key=lambda e: (e[1]["counted"], -(e[1]["mean"] or 0))
    )
    late = [(i, each) for i, each in ranked if each["counted"] < 1 or each["mean"]]
    lines = [
        f"device {i} counted in {each['counted']:.0%} of the rounds"
        + ("" if each["mean"] is None else f", with a mean staleness of {each['mean']:.1f}")
        for i, each in late[:_MAX_STRAGGLERS]
    ]
    if others := [each for _, each in late[len(lines) :]]:
        counted, mean = others[0]["counted"], max(each["mean"] or 0 for each in others)
        text = f"counted in at least {counted:.0%}, with a mean staleness of at most {mean:.1f}"
        lines.append(f"the others {text}")
    elif len(ranked) > len(late):
        lines.append(f"{'the others' if late else 'all devices'} were on time in every round")
    return zip_longest(["staleness"], lines, fillvalue="")


def _budget(summary: Mapping[str, Any]) -> Rows:
    """The devices whose local steps the time budget cut short, the slowest first."""
    slow = [(i, claim) for i, claim in summary["claimed"].items() if "cut_short" in claim]
    slow.sort(key=lambda each: each[1]["mean_steps"])
    for row, (device, claim) in enumerate(slow[:_MAX_STRAGGLERS]):
        steps = f"{claim['mean_steps']:.1f} of {summary['experiment']['local']['steps']} steps"
        text = f"device {device} stopped early in {claim['cut_short']} replies, after {steps}"
        yield "" if row else "budget", f"{text} on average"
    if others := sorted(int(device) for device, _ in slow[_MAX_STRAGGLERS:]):
        yield "", f"devices that also stopped early: {write_ids(others)}"


def _sites(summary: Mapping[str, Any]) -> Rows:
    sites = summary["sites"]
    when = "" if sites["rounds"] == summary["rounds"] else f" after {sites['rounds']} rounds"
    yield "sites", ", ".join(map(printable, describe_metrics(sites["metrics"]))) + when


def _final_model(summary: Mapping[str, Any]) -> Rows:
    final = summary["final_model"]
    text = f"final model ({readable_bytes(final['bytes'])}) to {len(final['received'])} devices"
    yield "sent", text + f"; not confirmed: {write_ids(final['missing'])}" * bool(final["missing"])


_BEST = "{metric} {value:.6g} after {rounds} rounds; saved in best/"
_EARLY = "early: no better model in {patience} evaluations"
_SKIPPED = "{rounds} rounds without a step; last reason: {last}"

# The optional entries of summary.json in printing order, and the function that describes each.
_SECTIONS: dict[str, Callable[[Mapping[str, Any]], Rows]] = {
    "sites": _sites,
    "best": lambda summary: [("best", _BEST.format(**summary["best"]))],
    "stopped_early": lambda summary: [
        ("stopped", _EARLY.format(**summary["experiment"]["evaluation"]))
    ],
    "final_model": _final_model,
    "weights": lambda summary: [("weights", text) for text in summary["weights"]["warnings"]],
    "skipped": lambda summary: [("skipped", _SKIPPED.format(**summary["skipped"]))],
    "decode_failed": lambda summary: [("decoding", f"failed in {summary['decode_failed']} rounds")],
    "staleness": _staleness,
    "claimed": _budget,
    "audit": _audits,
    "privacy": _privacy,
    "unlike": _hosts,
    "network": _network,
    "lost_states": lambda summary: [
        ("restart", f"{len(summary['lost_states'])} of the devices lost their estimator state")
    ],
    "stopped": lambda summary: [("stopped", summary["stopped"])],
    "warnings": lambda summary: [("warning", text) for text in summary["warnings"]],
}


def describe_scores(metrics: Mapping[str, Any], recall: Mapping[str, float]) -> list[str]:
    """Format classification or regression metrics, one per line."""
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
    """Break down the overhead between the message, TCP and link layers."""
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
