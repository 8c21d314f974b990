"""The events of a run: facts that the server states, and that observers log, show or count.

Each event is a frozen subclass of `Event`, which also says how it is logged and printed. To add
one, write its class in the module of its topic, and pass an instance to `observe`:

    startup       addresses, resumption, and the wait for the first round
    devices       connections, and the devices' statements about themselves
    training      rounds, replies, checkpoints and warnings
    defense       rejected peers, certificates and audits
    shutdown      the final model, the verdict, and the end of the run
    measurements  facts that only advice uses

Events only report. `coordinator.inputs` has the facts that decide a round. If an input or a notice
of the coordinator states the same fact as an event, both have the same name.
"""
