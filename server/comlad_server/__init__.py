"""The parameter server: the program comlad-server, and the server's logic for both engines.

These packages have no socket and no clock, so the in-process engine runs them too:

    setup        turns an experiment into a run that is ready to start
    session      the sequence of rounds, model selection and snapshots
    coordinator  decides whose updates count, and when a round closes
    rounds       plans one round, validates its replies, and takes the step
    stages       the aggregator, optimizer and downlink stages that a round calls
    messages     encodes broadcasts, and decodes replies
    hooks        the interface of features that act on rounds, such as audits
    audit        recomputes replies, bans devices, and rolls back their updates
    ledger       counts every byte; only its meters for real connections use sockets
    records      the typed results of a run
    events       the typed facts that a run reports to its log and to other observers
    advice       reads a run, warns about its settings and devices, and grades its model

The other packages connect that logic to the outside:

    event_loop   drives a session with real devices and real time
    connections  the gRPC service, and the streams of the device processes
    security     TLS, admission and resource limits
    storage      checkpoints and result files
    console      the log, the progress on stdout, and the closing lines
    monitoring   health checks, metrics and the live status
    dashboard    the web page of a run

The command starts in `cli.py`. `side_process.py` runs helper processes, such as the dashboard.

Read `_server.py` first: `serve` assembles one run. The round loop is in `event_loop/round_loop.py`.
"""
