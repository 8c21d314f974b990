"""The gRPC service for devices, and the stream of each connected device process.

Read `dispatch.py` first, which sends a round, and then `_receiver.py`, which receives the replies:

    broadcast  Dispatcher.open_round → Stream.send_round → Outbox → gRPC
    reply      gRPC → TrainCall → Receiver.receive → Inbox.receive, in `messages`

The other modules follow the life of a process:

    service          admits each call, or passes it to `_refusals`
    _train_call      the task that serves one process; `streams` has the server's end of its stream
    handshake        Join, Welcome and Ready
    lifecycle        adds and removes streams; `_duplicates` detects two processes with one id
    join_log         records who takes part; `attack_claims` checks the stated attacks
    _fetches         serves downloads; `_datasets` encodes data, and `_downloads` limits the time
    device_claims    the values that devices report about themselves
    device_feedback  tells devices about checkpoints and unused updates
    ending           the final model, and Finished

`assembly.py` creates the objects, and `clock.py` has the clock of their timeouts.
"""
