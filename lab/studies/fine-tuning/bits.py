"""The size of the server's messages, for the tables of the studies."""

from comlad_lab.study import RunResult


def downlink_bits(run: RunResult) -> float:
    """Downlink bits."""
    ratio = run.per_round("down", "payload") / run.per_round("up", "payload")
    return run.totals["payload_bits"] * ratio
