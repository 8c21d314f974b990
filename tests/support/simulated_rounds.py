"""Run a job in this process, round by round."""

from collections.abc import Iterator

from comlad.rounds.plan import ServerState
from comlad_cli.engines.inprocess.simulated_devices import Observer
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.training.job import Job
from comlad_server.training.round import RoundOutcome

__all__ = ["simulate"]


def simulate(
    job: Job, observe: Observer = lambda *_: None
) -> Iterator[tuple[ServerState, RoundOutcome]]:
    """Yield the server's state and the outcome after each round, without recording anything."""
    simulation = Simulation(job, observe=observe)
    while not simulation.session.progress.is_over:
        closed = simulation.run_round()
        yield closed.state, closed.outcome
