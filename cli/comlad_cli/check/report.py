"""The report of `comlad check`, as plain text or as JSON."""

import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from textwrap import fill
from typing import Any, get_args

from comlad.errors import counted, join_names
from comlad.wire.byte_units import readable_bytes
from comlad_cli.bandwidth.expected_sizes import MessageSizes
from comlad_cli.bandwidth.traffic import RANGE_NOTE, readable_download
from comlad_cli.check.verdicts import CheckVerdict
from comlad_cli.output.tables import Table
from comlad_device.script.inspection import TensorEntry, TensorKind

_MAX_WIDTH = 100
_MIN_WIDTH = 60
_MAX_NAMES = 6  # for each kind of tensor


@dataclass(frozen=True)
class CheckReport:
    """The results of a check. `seconds` is the time per round."""

    tensors: Sequence[TensorEntry]
    traffic: Mapping[str, MessageSizes]  # by preset
    seconds: float
    verdicts: Sequence[CheckVerdict]

    def to_json(self) -> dict[str, Any]:
        return {
            "tensors": [tensor._asdict() for tensor in self.tensors],
            "bytes_per_round": [
                {"settings": settings, **sizes._asdict()}
                for settings, sizes in self.traffic.items()
            ],
            "seconds_per_round": self.seconds,
            "checks": [verdict._asdict() for verdict in self.verdicts],
        }

    def to_text(self) -> str:
        sections = [
            self._tensor_lines(),
            self._traffic_lines(),
            [f"Time per round: {self.seconds:,.{0 if self.seconds >= 100 else 3}f} s"],
            self._verdict_lines(),
        ]
        return "\n\n".join("\n".join(lines) for lines in sections)

    def _tensor_lines(self) -> Iterator[str]:
        yield "Tensors"
        for kind in get_args(TensorKind):
            tensors = [tensor for tensor in self.tensors if tensor.kind == kind]
            label = f"  {kind:<8}"
            if not tensors:
                yield f"{label}none"
                continue

            size = sum(tensor.size for tensor in tensors)
            dtypes = ", ".join(dict.fromkeys(tensor.dtype for tensor in tensors))
            yield f"{label}{counted(len(tensors), 'tensor')}, {counted(size, 'value')} ({dtypes})"
            names = [tensor.name for tensor in tensors]
            yield _wrapped(" " * len(label), join_names(names, _MAX_NAMES))

    def _traffic_lines(self) -> Iterator[str]:
        if not self.traffic:
            yield "Bytes per round: unknown, because the script sent no update"
            return

        rows = [
            [f"  {settings}", readable_bytes(sizes.up), readable_download(sizes)]
            for settings, sizes in self.traffic.items()
        ]
        yield Table(["Message bytes per round and device (estimate)", "up", "down"], rows).to_text()
        if any(sizes.is_range for sizes in self.traffic.values()):
            yield _wrapped("  ", RANGE_NOTE)

    def _verdict_lines(self) -> Iterator[str]:
        yield "Checks"
        for check, status, text in self.verdicts:
            shown_status = status.upper() if status in ("warning", "failed") else status
            yield _wrapped(f"  {check:<9}{shown_status:<9}", text)


def _wrapped(label: str, text: str) -> str:
    columns = shutil.get_terminal_size((_MAX_WIDTH, 0)).columns
    return fill(
        text,
        width=max(min(columns, _MAX_WIDTH), _MIN_WIDTH),
        initial_indent=label,
        subsequent_indent=" " * len(label),
        break_long_words=False,
        break_on_hyphens=False,
    )
