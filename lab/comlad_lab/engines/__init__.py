"""Run or replay an experiment on this machine, with either engine.

Read `run.py` first. `inprocess` is the in-process engine, and `comlad_deploy.processes` starts the
server and the devices of the other engine.
"""
