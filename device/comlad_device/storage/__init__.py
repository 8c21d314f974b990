"""The states that a process keeps for its devices, so that a restarted process can continue.

Read `kept_states.py` first, then `state_files.py`. `invitations.py` keeps a guest's keys.
"""
