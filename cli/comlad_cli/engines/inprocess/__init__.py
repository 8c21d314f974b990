"""The in-process engine: the server's session and all devices in one process, without a network.

Read `simulation.py` first. `clock.py` and `timeline.py` simulate the time that links take.
"""
