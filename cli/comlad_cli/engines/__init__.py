"""Run or replay an experiment on this machine, with either engine.

`inprocess` is the in-process engine. `comlad_deploy.processes` starts the server and the devices of
the other engine.
"""
