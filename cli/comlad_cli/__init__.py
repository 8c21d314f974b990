"""The `comlad` command, and the functions behind `comlad.run` and `comlad.study`.

commands   the short subcommands; `subcommands.py` declares the options of all
bandwidth  `comlad bandwidth`
check      `comlad check`
init       `comlad init`
study      sweeps over settings and seeds, and their reports
compose    the program of the containers in a Compose cluster
engines    run an experiment in this process, or as local processes
output     tables, figures and progress bars
"""
