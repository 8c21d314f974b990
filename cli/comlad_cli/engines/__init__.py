"""Run or replay an experiment on this machine, with either engine.

Read `run.py` first. `inprocess` is the in-process engine, and `comlad_deploy.processes` starts the
server and the devices of the other engine. `processing.py` predicts the time that compression
takes, for the simulated clock and for `comlad bandwidth`.
"""
