"""The text that a run shows in a terminal. `comlad_server.events` defines the events behind it.

Each module is imported directly:

    log       writes events to the log, with rate limits
    printers  prints the progress and the closing lines on stdout
    closing   formats the closing lines, also for the launchers
"""
