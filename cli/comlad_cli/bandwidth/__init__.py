"""`comlad bandwidth`: estimate the traffic of a model, or measure that of experiments.

Read `command.py` first, then `estimate.py` or `measurement.py`.
"""
