"""Measure how long a transfer takes on a link with repeated outages. Requires Linux.

One device exchanges 5 MB with the server at 2 Mbit/s, in one direction. The link is up for 13 s and
down for 17 s. The ideal time is the time without outages, plus the outages that fall into it.

The fallback is measured by making the socket option TCP_RTO_MAX_MS fail, as it does before Linux
6.15. The exit status is 1 if a transfer with the option takes more than 1.2 times the ideal time.
"""

import os
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from bench.harness import WatchedServer, run

_UP_S = 13
_DOWN_S = 17
_PARAMETERS = 625_000  # 5 MB in float64
_MAX_RATIO = 1.2
_OLD_KERNEL = """
import socket

def setsockopt(self, level, option, value, original=socket.socket.setsockopt):
    if (level, option) == (socket.IPPROTO_TCP, 44):
        raise OSError(92, "Protocol not available")
    original(self, level, option, value)

socket.socket.setsockopt = setsockopt
"""


def main() -> int:
    is_met = True
    print("| Transfer | Kernel | Ideal (s) | Measured (s) | Ratio |\n|---|---|--:|--:|--:|")
    with ProcessPoolExecutor(3, mp_context=get_context("spawn")) as pool:
        for direction in ("download", "upload"):
            undisturbed = pool.submit(round_seconds, direction, has_outages=False)
            disturbed = {
                "with TCP_RTO_MAX_MS": pool.submit(round_seconds, direction),
                "without": pool.submit(round_seconds, direction, is_old_kernel=True),
            }
            busy_s = undisturbed.result()
            ideal_s = busy_s + busy_s // _UP_S * _DOWN_S
            for kernel, future in disturbed.items():
                seconds = future.result()
                ratio = seconds / ideal_s
                if kernel != "without" and ratio > _MAX_RATIO:
                    is_met = False
                print(f"| {direction} | {kernel} | {ideal_s:.1f} | {seconds:.1f} | {ratio:.2f} |")
    return 0 if is_met else 1


def round_seconds(direction: str, has_outages: bool = True, is_old_kernel: bool = False) -> float:
    """The duration of one round, in which only the transfer in `direction` is slow."""
    is_download = direction == "download"
    network: dict[str, Any] = {
        "rtt_ms": 50,
        "downlink": "2mbit" if is_download else "100mbit",
        "uplink": "100mbit" if is_download else "2mbit",
    }
    if has_outages:
        network["outages"] = [{"from_s": _UP_S, "for_s": _DOWN_S, "every_s": _UP_S + _DOWN_S}]
    tables = {
        "rounds": 1,
        "devices": {"count": 1},
        "problem": {"kind": "least-squares", "dimension": _PARAMETERS, "samples": 1},
        "step": {"learning_rate": 1e-9},
        "network": network,
    }
    server = WatchedServer()
    with _kernel(is_old=is_old_kernel):
        run(tables, server=server)
    return server.round_seconds[0]


@contextmanager
def _kernel(is_old: bool) -> Iterator[None]:
    """Let the processes that start in this block see a kernel without the socket option."""
    original = os.environ.get("PYTHONPATH", "")
    with TemporaryDirectory() as directory:
        if is_old:
            Path(directory, "sitecustomize.py").write_text(_OLD_KERNEL)
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [directory, original]))
        try:
            yield
        finally:
            os.environ["PYTHONPATH"] = original


if __name__ == "__main__":
    sys.exit(main())
