"""Run a job in this process, round by round."""

from collections.abc import Iterator

from comlad.rounds import Outcome, ServerState
from comlad.session import Job, Simulation
from comlad.session._simulated_devices import Observer

__all__ = ["simulate"]


def simulate(
    job: Job, observe: Observer = lambda *_: None
) -> Iterator[tuple[ServerState, Outcome]]:
    """Yield the server's state and the outcome after each round, without recording anything."""
    simulation = Simulation(job, observe=observe)
    while not simulation.session.is_over:
        closed = simulation.run_round()
        yield closed.state, closed.outcome
