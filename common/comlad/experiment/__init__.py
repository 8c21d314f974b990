"""Experiment files: their tables, presets, defaults and incompatible combinations.

An `Experiment` holds every setting of a run. `comlad_server.setup` loads its data, and returns a
run that is ready to start.
"""
