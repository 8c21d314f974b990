"""Estimate the bytes and the round times of presets or experiments from the size of a model."""

import json
import math
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from comlad.arrays.tensors import Layout, read_layout, total_size
from comlad.config import Override, error_context, invalid_value_error, require
from comlad.errors import ConfigError, counted
from comlad.experiment import PRESETS, Experiment, describe_overridden, read_experiment_file
from comlad.experiment.network import Network
from comlad.wire import readable_bytes
from comlad_lab.bandwidth._estimated_times import TransferTimes
from comlad_lab.bandwidth._round_cost import RoundCost
from comlad_lab.bandwidth._text import fewer_bytes, paragraph, readable_time, time_headings
from comlad_lab.bandwidth.expected_sizes import usually_changing_buffers
from comlad_lab.bandwidth.links import network_table
from comlad_lab.bandwidth.traffic import RANGE_NOTE, Federation
from comlad_lab.engines.processing import REFERENCE_MACHINE
from comlad_lab.output.tables import Table
from comlad_lab.subcommands import ESTIMATED_DEVICES

_DEFAULT_LINKS = ("dsl", "lte", "satellite")
# Sparsifiers compute their coordinates exactly only for models below 2^50 parameters.
_MAX_PARAMETERS = 10**15
_MAX_DEVICES = 100_000
_COUNT = re.compile(r"([0-9][0-9_]{0,30}(?:\.[0-9]{1,30})?(?:e\+?[0-9]{1,3})?)([kmbt]?)")
_FACTORS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "t": 10**12}
_MODEL_SUFFIXES = (".safetensors", ".json")
_UNCOMPRESSED_PRESET = "fedavg"
# The conclusion compares runs of this length, to show the weight of the setup.
_COMPARED_ROUNDS = 100

_ESTIMATE_NOTE = (
    "Quality is not estimated: a method that sends less may need more rounds, or not resist "
    "attackers. The setup is the download of the final model, and of the first one unless every "
    "round sends it; datasets are not counted. Times include compressing, but not training."
)
_PROCESSING_NOTE = (
    f"Processing is compressing, saving state, decoding and averaging on {REFERENCE_MACHINE}; "
    "robust aggregators take longer. The two rates in bit/s assume symmetric links and an "
    "unlimited server. Training is assumed to change every parameter, and no packet is lost."
)
_EXPERIMENTS_NOTE = (
    "The given model replaces each experiment's model, and --link replaces its [network]. Every "
    "device is assumed to send a compressed update in every round, even with devices.per_round or "
    "an estimator that has uncompressed rounds. Datasets and audits are excluded. With overlap, "
    "training can hide the transfer."
)
_DOWNLOADS_NOTE = (
    "With a compressed downlink, a device that has the initial weights skips the first download, "
    "except for buffers. The server's link is unlimited unless --link sets "
    "server.egress or server.ingress."
)


class Seconds(NamedTuple):
    """The times on one link. A round is its `transfer` in both directions, plus its processing."""

    transfer: float
    round: float
    round_if_same_coordinates: float
    first: float
    final: float
    setup: float

    @classmethod
    def of(cls, cost: RoundCost, times: TransferTimes) -> "Seconds":
        sizes = cost.sizes
        transfer_s = times.round(sizes.down, sizes.up)
        shortest_transfer_s = times.round(sizes.down_if_same_coordinates, sizes.up)
        shortest_processing_s = cost.processing_s - cost.saved_if_same_coordinates_s
        offer_and_request_s = times.round(down_bytes=0, up_bytes=0)
        first_s = times.download(sizes.first, is_new_connection=True)
        final_s = offer_and_request_s + times.download(sizes.final)
        return cls(
            transfer=transfer_s,
            round=transfer_s + cost.processing_s,
            round_if_same_coordinates=shortest_transfer_s + shortest_processing_s,
            first=first_s,
            final=final_s,
            setup=first_s + final_s if cost.sends_changes else final_s,
        )


def estimate_bandwidth(
    model: Path | str,
    devices: int | None,
    links: Sequence[str],
    *,
    files: Sequence[Path] = (),
    as_json: bool = False,
) -> str:
    """Return the table and the conclusion of an estimate, or all its figures as JSON.

    Args:
        model: A number of float32 parameters, such as "1e9" or "7B", or the path of a model. A
            `Path` is never read as a number.
        devices: The number of devices, or None for that of the experiments or the default.
        links: Values of --link; empty for the default links.
        files: The experiment files whose methods are estimated; empty for the presets.
        as_json: Whether to return JSON instead of text.

    Raises:
        ConfigError: An argument is invalid, or a link has settings that cannot be estimated.
    """
    overrides = [] if devices is None else [Override("devices.count", devices)]
    experiments = {file: read_experiment_file(file, overrides) for file in files}
    if devices is None:
        devices = _common_device_count(experiments) if experiments else ESTIMATED_DEVICES
    requirement = f"must be from 1 to {_MAX_DEVICES:,}"
    require(1 <= devices <= _MAX_DEVICES, "--devices", devices, requirement)
    layout = _layout(model)
    federation = Federation(layout, devices, usually_changing_buffers(layout))
    times = {link: _transfer_times(link, devices) for link in links or _DEFAULT_LINKS}

    if experiments:
        costs = _costs_of_experiments(experiments, federation)
    else:
        costs = {name: _cost_of_preset(name, federation) for name in PRESETS.builtin}
    uncompressed = _cost_of_preset(_UNCOMPRESSED_PRESET, federation)
    report = _Report(federation, costs, uncompressed, times, has_experiments=bool(experiments))
    return json.dumps(report.to_json(), indent=2) if as_json else report.to_text()


def is_model_path(path: Path) -> bool:
    """Return True if a path names a safetensors file, an index of shards, or a directory."""
    return path.suffix in _MODEL_SUFFIXES or path.is_dir()


def _common_device_count(experiments: Mapping[Path, Experiment]) -> int:
    counts = {file: experiment.devices.count for file, experiment in experiments.items()}
    count, *different = set(counts.values())
    if different:
        listing = ", ".join(f"{file}: {each}" for file, each in counts.items())
        problem = f"the experiments have different numbers of devices ({listing})"
        raise ConfigError(f"{problem}; choose one with --devices", key="--devices", code="mismatch")
    return count


def _cost_of_preset(name: str, federation: Federation) -> RoundCost:
    return RoundCost.of(federation.experiment({"preset": name}), federation)


def _costs_of_experiments(
    experiments: Mapping[Path, Experiment], federation: Federation
) -> dict[str, RoundCost]:
    """The cost of a round by file, if each experiment trained a model with these tensors."""
    costs = {}
    for file, experiment in experiments.items():
        if overridden := describe_overridden(experiment):
            print(f"{file}: {overridden}", file=sys.stderr)
        with error_context(f"{file}:"):
            costs[str(file)] = RoundCost.of(experiment, federation)
    return costs


def _layout(model: Path | str) -> Layout:
    if isinstance(model, Path):
        return read_layout(model)

    match = _COUNT.fullmatch(model.lower())
    if match is None and is_model_path(Path(model)) and model:
        return read_layout(Path(model))
    if match is None:
        requirement = "must be a count such as 1e9 or 7B, or a .safetensors file"
        hint = "a PyTorch model's count is sum(p.numel() for p in model.parameters())"
        raise invalid_value_error("--parameters", model, requirement, hint)

    number, suffix = match.groups()
    count = Decimal(number) * _FACTORS[suffix]
    is_valid = 1 <= count <= _MAX_PARAMETERS and count == int(count)
    require(is_valid, "--parameters", model, "must be a whole number from 1 to 1e15")
    return Layout(parameters={"weights": (int(count),)}, buffers={}, integers={})


def _transfer_times(link: str, devices: int) -> TransferTimes:
    network = Network.from_table(network_table(link))
    with error_context("--link"):
        return TransferTimes.of(network, devices)


@dataclass(frozen=True)
class _Report:
    """The cost of a round by preset or by experiment file, and the transfer times by link."""

    federation: Federation
    costs: Mapping[str, RoundCost]
    uncompressed: RoundCost
    times: Mapping[str, TransferTimes]
    has_experiments: bool

    def to_json(self) -> dict[str, Any]:
        layout = self.federation.layout
        devices = self.federation.devices
        methods = {}
        for method, cost in self.costs.items():
            sizes = cost.sizes
            break_even = cost.break_even_rate(self.uncompressed)
            methods[method] = {
                "bytes": sizes._asdict(),
                "setup_bytes": cost.setup_bytes,
                "server_bytes": {name: devices * size for name, size in sizes._asdict().items()},
                "seconds": {
                    link: Seconds.of(cost, times)._asdict() for link, times in self.times.items()
                },
                "processing_seconds": {"device": cost.device_s, "server": cost.server_s},
                "processing_is_guess": cost.is_guess,
                "processing_bound_bits_per_s": cost.processing_bound_rate,
                "break_even_bits_per_s": None if break_even == math.inf else break_even,
            }
        return {
            "note": " ".join(self._assumptions()),
            "parameters": total_size(layout.parameters),
            "buffers": total_size(layout.buffers),
            "changing_buffers": self.federation.changing_buffers,
            "dtype": layout.dtype,
            "devices": devices,
            "layer": "message",
            "experiments" if self.has_experiments else "presets": methods,
        }

    def to_text(self) -> str:
        notes = [_ESTIMATE_NOTE]
        if any(cost.sizes.is_range for cost in self.costs.values()):
            notes.append("≤ marks an upper bound.")
        notes.append("--json has all details.")

        title = paragraph([self._title()])
        conclusion = paragraph([self._conclusion()])
        return "\n\n".join([title, self._table().to_text(), paragraph(notes), conclusion])

    def _title(self) -> str:
        layout = self.federation.layout
        model = f"{total_size(layout.parameters):,} {layout.dtype} parameters"
        if buffers := total_size(layout.buffers):
            model += f", {buffers:,} buffer values"
        devices = counted(self.federation.devices, "device")
        place = f" on {next(iter(self.times))}" if len(self.times) == 1 else ""
        return f"Estimate for {model} and {devices}{place}, in message bytes per device"

    def _table(self) -> Table:
        has_one_link = len(self.times) == 1
        rows = []
        for method, cost in self.costs.items():
            sizes = cost.sizes
            bound = "≤" if sizes.is_range else ""
            seconds = [Seconds.of(cost, times) for times in self.times.values()]
            row = [self._label(method), readable_bytes(sizes.up)]
            row += [bound + readable_bytes(sizes.down), readable_bytes(cost.setup_bytes)]
            row += [bound + readable_time(each.round) for each in seconds]
            if has_one_link:
                row.append(readable_time(seconds[0].setup))
            rows.append(row)

        headings = ["method", "up per\nround", "down per\nround", "setup\nonce"]
        if has_one_link:
            return Table([*headings, "time per\nround", "time for\nsetup"], rows)
        return Table([*headings, *time_headings("round", list(self.times))], rows)

    def _label(self, method: str) -> str:
        """A preset's name, or an experiment file without its folder if that is unambiguous."""
        stems = [Path(each).stem for each in self.costs]
        return Path(method).stem if len(set(stems)) == len(stems) else method

    def _conclusion(self) -> str:
        """Compare the method that is fastest on the first link with uncompressed training."""
        link, times = next(iter(self.times.items()))
        seconds = {method: Seconds.of(cost, times).round for method, cost in self.costs.items()}
        fastest = min(seconds, key=lambda method: seconds[method])
        cost = self.costs[fastest]
        baseline = self.uncompressed

        per_round = fewer_bytes(baseline.round_bytes / cost.round_bytes)
        in_total = baseline.total_bytes(_COMPARED_ROUNDS) / cost.total_bytes(_COMPARED_ROUNDS)
        baseline_s = Seconds.of(baseline, times).round
        return (
            f"On {link}, a round is shortest with {self._label(fastest)}: compared with "
            f"uncompressed {_UNCOMPRESSED_PRESET}, it takes {readable_time(seconds[fastest])} "
            f"instead of {readable_time(baseline_s)} and needs {per_round}, or "
            f"{fewer_bytes(in_total)} for {_COMPARED_ROUNDS} rounds including the setup."
        )

    def _assumptions(self) -> Iterator[str]:
        yield _ESTIMATE_NOTE
        yield _PROCESSING_NOTE
        if any(cost.is_guess for cost in self.costs.values()):
            yield "A custom compressor is assumed to be as fast as top-k or chunk-quantization."
        yield _DOWNLOADS_NOTE
        if self.has_experiments:
            yield _EXPERIMENTS_NOTE
        if any(cost.sizes.is_range for cost in self.costs.values()):
            yield f"{RANGE_NOTE} All other figures use the upper end."
        if any(times.has_trace for times in self.times.values()):
            yield "A trace counts with its mean rate, so a short transfer may take much longer."

        layout = self.federation.layout
        if layout.half_precision:
            yield (
                "The model has 16-bit weights, but they travel as float32. With diloco, "
                "preset.bits = 16 halves the bytes per round."
            )
        if layout.buffers:
            yield _buffers_note(layout, self.federation.changing_buffers)


def _buffers_note(layout: Layout, changing: int) -> str:
    note = (
        "Buffers, which include all integer tensors, are sent uncompressed whenever they change. "
        f"Normalization statistics and scalars ({changing:,} values) are assumed to change in "
        "every round."
    )
    constant = total_size(layout.buffers) - changing
    if not constant:
        return note
    size = readable_bytes(constant * np.dtype(layout.dtype).itemsize)
    return (
        f"{note} The other {constant:,} values are assumed to be constant; otherwise they add up "
        f"to {size} per round in each direction. comlad check measures a script's changes."
    )
