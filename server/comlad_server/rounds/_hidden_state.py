"""A hook that finds plug-ins that keep a history in their own variables."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from comlad.algorithms.compression import MASK_KEY_BYTES, Draws
from comlad.algorithms.estimators import LocalGradient, StateVectors
from comlad.config import ComponentCopies, HiddenState, plugins_in
from comlad.rng import RandomStream, server_generator
from comlad.rounds import ServerState
from comlad.rounds.stages import DeviceMethod
from comlad_server.rounds._hooks import HookFacts, RoundHook

_TRIAL_ROUNDS = 2


class HiddenStateWatch(RoundHook):
    """Examines live copies of components after each round.

    A server cannot see the copies of remote devices, so it tries their components on test vectors.

    Args:
        watched: The copies of the server, and those of any devices in this process.
    """

    def __init__(self, method: DeviceMethod, watched: Sequence[ComponentCopies]) -> None:
        self._watched = watched
        self._found = _hidden_states_in_trial(method)

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        for copies in self._watched:
            self._found += copies.hidden_states_after_round()

    def add_facts(self, facts: HookFacts) -> HookFacts:
        return replace(facts, hidden_states=tuple(self._found))


def _hidden_states_in_trial(method: DeviceMethod) -> list[HiddenState]:
    """Run a device's estimator and compressor on random gradients, and watch their variables."""
    if not plugins_in((method.estimator, method.compressor)):
        return []
    copies = ComponentCopies()
    estimator = copies.of("estimator", method.estimator)
    compressor = copies.of("compressor", method.compressor)
    rng = server_generator(0, RandomStream.DATA)

    found = []
    state: StateVectors = {}
    with suppress(Exception):  # they may need real updates; the run reports any other failure
        for _ in range(_TRIAL_ROUNDS):
            vector = rng.standard_normal(method.width, method.dtype)
            model = vector[: method.local.objective.dimension]
            update, state = estimator.update(LocalGradient(model, vector), state)
            residual, state = estimator.residual(update, state)
            compressor.compress(residual, Draws(lambda: rng, bytes(MASK_KEY_BYTES)))
            state = estimator.commit(residual, residual, state)
            found += copies.hidden_states_after_round()
    return found
