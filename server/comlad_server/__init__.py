"""The parameter server: runs the rounds of `comlad.session` with devices that connect over gRPC.

This package handles connections, deadlines and files. The algorithms are in `comlad`, and are
shared with the in-process engine.
"""
