"""Optional features that take part in setting up a run, one module each.

A feature's work during the rounds belongs in a stage (`comlad.rounds.stages`) or a hook
(`comlad_server.training.hooks.RoundHook`), which `PreparedRun` installs.
"""
