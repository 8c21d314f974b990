"""The client of a device process: joins a run, replies to its rounds, and reconnects.

Values with the same lifetime share an object, and a new lifetime is a new object:

    ClientOptions  the process; frozen
    ProcessState   the process; the devices' states, and the reply in progress
    Attempt        until --keep-running waits for the next run; the script
    JoinedRun      until the training settings change; the dataset and the model's copy
    Admission      until the server cannot resume a round; the device group and the decoder
    Stream         one connection

No object outlasts those above it. For each round, `RoundDecoder` returns an assignment, `Trainer`
computes the reply in a thread, and `PendingReply` sends it.

This package imports gRPC, so import it only after `configure_grpc`.
"""
