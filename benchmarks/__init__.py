"""Benchmarks. Absolute times depend on the machine, so most are also given as ratios.

Read `__main__.py` first: it lists the topics of `python -m benchmarks` and the function that
measures each one. `harness.py` starts the processes and formats the tables.
"""
