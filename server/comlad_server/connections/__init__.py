"""The gRPC service for devices, and the stream of each connected device process.

A process calls Train (`_train_call.py`), completes the handshake (`_handshake.py`), and joins the
run (`lifecycle.py`). `round_channel.py` then sends it each round and receives its reply, and
`dispatch.py` passes these events to the coordinator. `ending.py` delivers the final model.

`service.py` lists all calls, and `assembly.py` shows which class depends on which.
"""
