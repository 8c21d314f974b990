"""A hook that warns about plug-ins that keep a history in their own variables."""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from comlad.algorithms.compression import MASK_KEY_BYTES, Draws
from comlad.algorithms.estimators import LocalGradient, StateVectors
from comlad.config import ComponentCopies, plugins_in
from comlad.errors import Notice
from comlad.rng import RandomStream, server_generator
from comlad.rounds import ServerState
from comlad.rounds.stages import DeviceMethod
from comlad_server.rounds._hooks import RoundHook

_TRIAL_ROUNDS = 2


class HiddenStateWatch(RoundHook):
    """Examines live copies of components after each round, and adds warnings to the summary.

    A server cannot see the copies of remote devices, so it tries their components on test vectors.

    Attributes:
        watched: The copies of the server, and those of any devices in this process.
    """

    def __init__(self, method: DeviceMethod, copies: ComponentCopies) -> None:
        self.watched = [copies]
        self._warnings = _warnings_of_trial(method)

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        for copies in self.watched:
            self._warnings += copies.warnings_after_round()

    def warnings(self) -> Iterable[Notice]:
        return dict.fromkeys(self._warnings)  # the trial and the devices may find the same


def _warnings_of_trial(method: DeviceMethod) -> list[Notice]:
    """Run a device's estimator and compressor on random gradients, and watch their variables."""
    if not plugins_in((method.estimator, method.compressor)):
        return []
    copies = ComponentCopies()
    estimator = copies.of("estimator", method.estimator)
    compressor = copies.of("compressor", method.compressor)
    rng = server_generator(0, RandomStream.DATA)

    warnings = []
    state: StateVectors = {}
    with suppress(Exception):  # they may need real updates; the run reports any other failure
        for _ in range(_TRIAL_ROUNDS):
            vector = rng.standard_normal(method.width, method.dtype)
            model = vector[: method.local.objective.dimension]
            update, state = estimator.update(LocalGradient(model, vector), state)
            residual, state = estimator.residual(update, state)
            compressor.compress(residual, Draws(lambda: rng, bytes(MASK_KEY_BYTES)))
            state = estimator.commit(residual, residual, state)
            warnings += copies.warnings_after_round()
    return warnings
