"""The size of the server's messages, for the tables of the studies."""

from comlad_lab.study import RunResult


def downlink_bits(run: RunResult) -> float:
    """Downlink bits."""
    return run.totals["payload_bits"] * run.payload["down"] / run.payload["up"]
