"""The `comlad` command and the Python API: run, replay, verify, compare and display experiments.

Read `run.py` first: it runs an experiment with either engine, for both the command (`cli.py`,
`commands.py`) and the API (`api.py`). `study` compares many runs, and `view` displays one.
"""
