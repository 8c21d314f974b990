"""The parameter server: runs the rounds of `comlad.session` with devices that connect over gRPC.

This package handles connections, deadlines and files. The algorithms are in `comlad`, and are
shared with the in-process engine. Read `_server.py` first: `serve` assembles one run. The round
loop is in `_training.py`, and the gRPC service for devices is in `_service.py`.
"""
