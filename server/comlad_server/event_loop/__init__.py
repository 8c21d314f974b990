"""Drive a session with real devices and real time, on the server's event loop.

`training_run.py` waits for the devices, runs the rounds, and writes the results. `round_loop.py`
has the rounds: it broadcasts, waits for replies, and steps. `_features.py` creates the hooks that
only a networked run needs.

The loop waits for the coordinator in `_waiting.py`, runs the work of hooks in `_work.py`, and
records closed rounds in `_record_queue.py`. `_assembly.py` connects these parts.
"""
