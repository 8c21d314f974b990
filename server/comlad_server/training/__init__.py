"""The server's half of every round, without sockets, clocks or files. Both engines drive it.

A `Session` opens and closes the rounds of a run. Without its messages, one round is:

    cohort = coordinator.open(state.round)
    plan = plan_round(method, state, cohort.participants)
    replies = Replies(method, plan, coordinator)
    replies.accept_all([(device, payload.value_bytes, payload.index_bytes), ...])
    state, outcome = aggregate_and_step(state, replies, coordinator.close())

A round knows the stages of a `Method` and the `Coordinator`, but not the experiment. Results are
bit-identical regardless of the order in which replies arrive. `comlad.rounds` is the devices' half.
"""
