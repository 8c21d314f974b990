"""Drive a session with real devices and real time, on the server's event loop.

Read `round_loop.py` first: it broadcasts, waits for replies, and steps. It has three helpers:

    _waiting  waits until the coordinator lets a round open or close
    worker    runs the step and the work of hooks, in a thread if they are slow
    _backlog  evaluates, writes and checkpoints closed rounds during the next round

`training_run.py` creates these objects, starts the loop, and ends the run. `_audits.py` enforces
bans on the connections. `finished_run.py` answers devices if a resumed run has already finished.
"""
