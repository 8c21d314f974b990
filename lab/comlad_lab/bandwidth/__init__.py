"""`comlad bandwidth`: estimate the traffic of a model, or measure that of experiments.

Read `command.py` first, then `estimate.py` or `measurement.py`.
"""

from comlad_lab.bandwidth._estimated_times import TransferTimes

__all__ = ["TransferTimes"]
