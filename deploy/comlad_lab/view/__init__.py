"""The commands that display a run: `comlad report`, `watch`, `track` and `dashboard`.

Each command has its own module. Read `report.py` first, which summarizes a finished run.
"""
