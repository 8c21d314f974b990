"""The parameter server: the program comlad-server, and the server's logic for both engines.

Each package imports only those below it:

    monitoring   only watches a run: log, status, metrics, dashboard and advice
    network      drives the rounds over gRPC, in real time
    storage      writes checkpoints and result files
    setup        turns an experiment into a run that is ready to start
    audit        recomputes replies, bans devices, and rolls back their updates
    training     plans a round, broadcasts it, validates the replies, and takes the step
    records      the typed results and events of a run
    ledger       counts every byte
    coordinator  decides whose updates count, and when a round closes

From `setup` down, there is no socket and no clock, so the in-process engine runs the same code.
"""
