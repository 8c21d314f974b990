"""Estimate the bytes and the transfer times of presets or experiments from the size of a model."""

import json
import math
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from textwrap import fill
from typing import Any, NamedTuple

import numpy as np

from comlad.arrays.tensors import Layout, read_layout, total_size
from comlad.config import Override, error_context, invalid_value_error, require
from comlad.errors import ConfigError
from comlad.experiment import Experiment, describe_overridden, read_experiment_file
from comlad.experiment.network import Network
from comlad.wire import readable_bytes
from comlad_lab.bandwidth._estimated_times import TransferTimes
from comlad_lab.bandwidth.expected_sizes import (
    MessageSizes,
    expected_message_sizes,
    usually_changing_buffers,
)
from comlad_lab.bandwidth.links import network_table
from comlad_lab.bandwidth.traffic import RANGE_NOTE, Federation, readable_download, readable_range
from comlad_lab.output.tables import Table
from comlad_lab.subcommands import ESTIMATED_DEVICES
from comlad_server.setup import method_for_layout

_DEFAULT_LINKS = ("dsl", "lte", "satellite")
# Sparsifiers compute their coordinates exactly only for models below 2^50 parameters.
_MAX_PARAMETERS = 10**15
_MAX_DEVICES = 100_000
_COUNT = re.compile(r"([0-9][0-9_]{0,30}(?:\.[0-9]{1,30})?(?:e\+?[0-9]{1,3})?)([kmbt]?)")
_FACTORS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "t": 10**12}
_MODEL_SUFFIXES = (".safetensors", ".json")
_TIME_UNITS = {"s": 1, "min": 60, "h": 3600, "days": 86_400}
_WIDTH = 100

_ESTIMATE_NOTE = (
    "This is an estimate, and it ignores convergence: a preset that sends fewer bytes per round "
    "may need more rounds. Bytes are those of the protobuf messages (the message layer). Times add "
    "packet headers and latency, but neither computation nor packet loss. Training is assumed to "
    "change every parameter; otherwise diloco and sparseloco download less."
)
_EXPERIMENTS_NOTE = (
    "The given model replaces each experiment's model, and --link replaces its [network]. Every "
    "device is assumed to send a compressed update in every round, even with devices.per_round or "
    "an estimator that has uncompressed rounds. Datasets and the uploads for audits are excluded."
)
_DOWNLOADS_NOTE = (
    "The first and the final download are the whole model. With a compressed downlink, a device "
    "that already has the initial weights skips the first, except for buffers. The server's link "
    "is unlimited unless --link sets server.egress or server.ingress."
)


class Seconds(NamedTuple):
    """The transfer times that belong to `MessageSizes`. A round is a download and an upload."""

    round: float
    round_if_same_coordinates: float
    first: float
    final: float

    @classmethod
    def of(cls, sizes: MessageSizes, times: TransferTimes) -> "Seconds":
        offer_and_request_s = times.round(down_bytes=0, up_bytes=0)
        return cls(
            round=times.round(sizes.down, sizes.up),
            round_if_same_coordinates=times.round(sizes.down_if_same_coordinates, sizes.up),
            first=times.download(sizes.first, is_new_connection=True),
            final=offer_and_request_s + times.download(sizes.final),
        )


def estimate_bandwidth(
    model: Path | str,
    devices: int | None,
    links: Sequence[str],
    *,
    files: Sequence[Path] = (),
    as_json: bool = False,
) -> str:
    """Return the report of an estimate.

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
        sizes = _traffic_of_experiments(experiments, federation)
    else:
        sizes = federation.traffic_of_presets()
    report = _Report(federation, sizes, times, has_experiments=bool(experiments))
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


def _traffic_of_experiments(
    experiments: Mapping[Path, Experiment], federation: Federation
) -> dict[str, MessageSizes]:
    """The message sizes by file, if each experiment trained a model with these tensors."""
    sizes = {}
    for file, experiment in experiments.items():
        if overridden := describe_overridden(experiment):
            print(f"{file}: {overridden}", file=sys.stderr)
        with error_context(f"{file}:"):
            method = method_for_layout(experiment, federation.layout)
            sizes[str(file)] = expected_message_sizes(method, federation.changing_buffers)
    return sizes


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
    """The message sizes by preset or by experiment file, and the transfer times by link."""

    federation: Federation
    sizes: Mapping[str, MessageSizes]
    times: Mapping[str, TransferTimes]
    has_experiments: bool

    def to_json(self) -> dict[str, Any]:
        layout = self.federation.layout
        devices = self.federation.devices
        methods = {}
        for method, sizes in self.sizes.items():
            methods[method] = {
                "bytes": sizes._asdict(),
                "server_bytes": {name: devices * size for name, size in sizes._asdict().items()},
                "seconds": {
                    link: Seconds.of(sizes, times)._asdict() for link, times in self.times.items()
                },
            }
        return {
            "note": _ESTIMATE_NOTE,
            "parameters": total_size(layout.parameters),
            "buffers": total_size(layout.buffers),
            "changing_buffers": self.federation.changing_buffers,
            "dtype": layout.dtype,
            "devices": devices,
            "layer": "message",
            "experiments" if self.has_experiments else "presets": methods,
        }

    def to_text(self) -> str:
        tables = [self._bytes_table(), *(self._time_table(link) for link in self.times)]
        notes = [fill(note, _WIDTH) for note in self._notes()]
        return "\n\n".join([self._title(), *(table.to_text() for table in tables), *notes])

    def _title(self) -> str:
        layout = self.federation.layout
        model = f"{total_size(layout.parameters):,} {layout.dtype} parameters"
        if buffers := total_size(layout.buffers):
            model += f", {buffers:,} buffer values"
        devices = self.federation.devices
        return f"Estimate for {model} and {devices:,} device{'s' if devices > 1 else ''}"

    def _bytes_table(self) -> Table:
        devices = self.federation.devices
        rows = []
        for method, sizes in self.sizes.items():
            per_round = [readable_bytes(sizes.up), readable_download(sizes)]
            once = [readable_bytes(sizes.first), readable_bytes(sizes.final)]
            server = [readable_bytes(devices * sizes.up), readable_download(sizes, copies=devices)]
            rows.append([method, *per_round, *once, *server])

        per_device = ["up\nper round", "down\nper round", "first\ndownload", "final\ndownload"]
        in_total = ["server in\nper round", "server out\nper round"]
        return Table(["Bytes per device", *per_device, *in_total], rows)

    def _time_table(self, link: str) -> Table:
        rows = []
        for method, sizes in self.sizes.items():
            seconds = Seconds.of(sizes, self.times[link])
            shortest = _readable_time(seconds.round_if_same_coordinates)
            per_round = readable_range(shortest, _readable_time(seconds.round))
            once = [_readable_time(seconds.first), _readable_time(seconds.final)]
            rows.append([method, per_round, *once])
        return Table(
            [f"Transfer time on {link}", "round", "first download", "final download"], rows
        )

    def _notes(self) -> Iterator[str]:
        yield _ESTIMATE_NOTE
        yield _DOWNLOADS_NOTE
        if self.has_experiments:
            yield _EXPERIMENTS_NOTE
        if any(sizes.is_range for sizes in self.sizes.values()):
            yield RANGE_NOTE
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


def _readable_time(seconds: float) -> str:
    """Format a duration with three digits, in the largest unit of which it has at least two."""
    fitting_units = [unit for unit, size in _TIME_UNITS.items() if seconds >= 2 * size]
    unit = fitting_units[-1] if fitting_units else "s"
    value = seconds / _TIME_UNITS[unit]
    decimals = 2 - math.floor(math.log10(max(value, 0.1)))
    return f"{value:,.{max(decimals, 0)}f} {unit}"
