"""Drive a session with real devices and real time, on the server's event loop.

Read `round_loop.py` first: it broadcasts, waits for replies, and closes each round. `_features.py`
creates the hooks that only a networked run needs.
"""
