"""The gRPC service for devices, and the stream of each connected device process.

Read `service.py` first: it receives the calls. `connections.py` keeps the processes that have
joined, and `_dispatch.py` passes their events to the coordinator. `join_log.py` records who took
part, for the results.
"""
