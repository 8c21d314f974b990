"""A device process's connection to the server.

Read `reconnect.py` first: it opens channels, with backoff. `rpc.py` makes the calls, and
`round_decoder.py` validates the rounds that arrive.
"""
