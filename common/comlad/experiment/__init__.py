"""Experiment files: their tables, presets, defaults and incompatible combinations.

Read experiment.py first: an `Experiment` holds every setting of a run. toml_tables.py reads one
from TOML tables, and files.py from a file. `comlad_server.setup` then loads its data, and returns
a run that is ready to start.
"""
