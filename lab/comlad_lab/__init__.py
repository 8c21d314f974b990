"""The `comlad` command and the Python API: run, replay, compare and display experiments.

    commands   the short subcommands; `subcommands.py` declares the options of all
    engines    run an experiment in this process, or as local processes
    study      sweeps over settings and seeds, and their reports
    bandwidth  `comlad bandwidth`
    check      `comlad check`
    cluster    the program of the containers in a Compose cluster
    output     tables, figures and progress bars

Read `engines/run.py` first: it runs an experiment for both the command (`cli.py`) and the API
(`api.py`).
"""
