"""An omniscient attacker's prediction of the rows that the aggregator receives.

The attacker repeats error feedback, compression and the server's half of the estimator for every
device. It keeps its own copy of the states of these stages, as part of its attack state. The
prediction therefore does not depend on which devices share its process.

If the attacked aggregator has states, the attacker tracks them in the same way.

The prediction is exact if every reply is accepted in its own round, the same devices attack in
every round, and each attacker knows the vectors of the others. While an attack on messages pauses,
the prediction compresses the attackers' honest messages twice.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import cycle
from typing import NamedTuple, cast

import numpy as np

from comlad.algorithms.aggregation import (
    Aggregation,
    States,
    states_from_arrays,
    states_to_arrays,
)
from comlad.algorithms.attacks import AttackCapabilities, HonestVectors, Uplink
from comlad.algorithms.compression import Draws, SupportsMask, is_identity, preserved_structure
from comlad.algorithms.estimators import (
    Estimator,
    LocalGradient,
    ServerContext,
    StateVectors,
    Vector,
    aggregates_messages,
    learns_from_messages,
)
from comlad.plugins.copies import ComponentCopies
from comlad.rng import DeviceRandomStream, device_generator
from comlad.rounds.plan import Assignment
from comlad.rounds.stages.method import DeviceMethod, rows_share_mask

# In an attack state, the copied vectors are named "uplink.DEVICE.SIDE.NAME".
_PREFIX = "uplink."
# The arrays of the aggregator's states are named "uplink.aggregator.NAME".
_AGGREGATOR_PREFIX = f"{_PREFIX}aggregator."


class _Sender(NamedTuple):
    """The estimator's state for one device, on both sides of the uplink."""

    device: StateVectors
    server: StateVectors


_NEW_SENDER = _Sender({}, {})


class PredictedUplink(Uplink):
    """Simulates the uplink of every device in one round.

    Args:
        method: The device stages of the run.
        plan: The round's plan, with the mask keys of all N devices.
        keys: The random key of each device, by id.
        copies: Provides unused copies of the estimator and the compressor.
        vectors: The honest vectors that the attack sees.
        attackers: The ids of the Byzantine devices in this round.
        state: The result of `next_state` in the previous round; initially empty.
        after_compression: True if the attack replaces messages. `vectors` are then already
            compressed, and the attacker's vector bypasses error feedback.
        aggregator_key: The aggregator's key, as far as the attacker knows.
    """

    def __init__(
        self,
        method: DeviceMethod,
        plan: Assignment,
        *,
        keys: Sequence[bytes],
        copies: ComponentCopies,
        vectors: HonestVectors,
        attackers: Sequence[int],
        state: StateVectors,
        after_compression: bool,
        aggregator_key: bytes,
    ) -> None:
        self._method = method
        self._plan = plan
        self._keys = keys
        self._copies = copies
        self._after_compression = after_compression
        self._senders = _senders_of(state)
        self._senders_after = dict(self._senders)
        self.columns = _aggregated_columns(method, plan)
        self.attackers = attackers
        self.aggregator_states = _aggregator_states_of(state)
        self.aggregator_key = aggregator_key

        rows = []
        honest_ids = vectors.devices or range(len(vectors))
        for device, vector in zip(honest_ids, vectors, strict=True):
            if after_compression:
                row, sender = self._receive(vector, self._senders.get(device, _NEW_SENDER))
            else:
                row, sender = self._send(device, vector)
            rows.append(row)
            self._senders_after[device] = sender
        self.honest = HonestVectors(partial(np.array, rows), devices=vectors.devices)

    def deliver(self, vector: Vector, copies: int) -> Vector:
        rows = np.empty((copies, self.honest.vectors.shape[1]))
        is_deterministic = preserved_structure(self._method.compressor) != "nothing"
        # All attackers then produce the same row.
        if is_deterministic and not self._senders and vector.ndim == 1:
            rows[:], _ = self._send(self.attackers[0], vector)
            return rows

        for row, device, own in zip(rows, cycle(self.attackers), cycle(np.atleast_2d(vector))):
            row[:], _ = self._send(device, own)
        return rows

    def next_state(
        self, sent: Vector, server: Callable[[Vector], tuple[Vector, States]] | None = None
    ) -> StateVectors:
        """Return the states of all devices after the attackers have sent these vectors.

        `sent` has one of the shapes that `deliver` accepts. With a `simulated_server`, the result
        includes the states of its aggregator.
        """

        def compute() -> StateVectors:
            senders = dict(self._senders_after)
            for device, own in zip(self.attackers, cycle(np.atleast_2d(sent))):
                _, senders[device] = self._send(device, own)
            if server is None:
                return _state_of(senders)

            _, states = server(sent)
            arrays = states_to_arrays(states)
            named = {_AGGREGATOR_PREFIX + name: array for name, array in arrays.items()}
            return {**_state_of(senders), **named}

        # Attackers that send the same vector keep sharing their arrays, and thus their searches.
        return self.honest.cached(("next state", sent.tobytes()), compute)

    def _send(self, device: int, vector: Vector) -> tuple[Vector, _Sender]:
        """Return the row that a device's vector becomes, and the state afterwards."""
        method = self._method
        plan = self._plan
        estimator = self._copies.of("estimator", method.estimator, device)
        sender = self._senders.get(device, _NEW_SENDER)
        state = sender.device
        residual = vector.astype(method.dtype, copy=False)

        has_feedback = learns_from_messages(estimator) and not self._after_compression
        if has_feedback:
            # `vector` is already a result of `update`. This call only adds the entries that
            # `residual` may expect in the state.
            _, state = estimator.update(LocalGradient(plan.model, residual), state)
            residual, state = estimator.residual(residual, state)

        is_first = not (sender.device or sender.server)
        (compressor,) = method.compressors(plan.full_round, [is_first])
        compressor = self._copies.of("compressor", compressor, device)
        rng = partial(
            device_generator, self._keys[device], DeviceRandomStream.COMPRESSION, plan.round
        )
        payload = compressor.compress(residual, Draws(rng, plan.mask_key(device), plan.round))
        decoded = np.empty(method.width, method.dtype)
        payload.write_to(decoded)

        if has_feedback:
            state = estimator.commit(residual, decoded, state)
        return self._receive(decoded, sender._replace(device=state))

    def _receive(self, decoded: Vector, sender: _Sender) -> tuple[Vector, _Sender]:
        """Run the server's half of the estimator on a decoded message."""
        # The previous aggregate is left out, because it shifts all rows equally.
        context = ServerContext(self._plan.full_round)
        estimator = self._copies.of("estimator", self._method.estimator)
        estimate, state = estimator.reconstruct(decoded, sender.server, context)
        return estimate[self.columns], sender._replace(server=state)


def changes_vectors(method: DeviceMethod) -> bool:
    """Return True unless the aggregator receives every vector exactly as it was computed."""
    is_lossless = is_identity(method.compressor, method.dtype.name)
    return not is_lossless or has_uplink_state(method.estimator)


def has_uplink_state(estimator: Estimator) -> bool:
    """Return True if a device's earlier messages can affect what the aggregator receives."""
    return learns_from_messages(estimator) or not aggregates_messages(estimator)


def tracks_aggregator(attack: object) -> bool:
    """Return True if an attack simulates an aggregator with states that it can compute."""
    aggregator = getattr(attack, "aggregator", None)
    if not (isinstance(aggregator, Aggregation) and AttackCapabilities.of(attack).uses_uplink):
        return False
    return aggregator.uses_state and not aggregator.uses_validation


def split_attack_state(state: StateVectors) -> tuple[StateVectors, StateVectors]:
    """Split a device's attack state into the attack's own vectors and those of its uplink."""
    uplink_state = {name: vector for name, vector in state.items() if name.startswith(_PREFIX)}
    own_state = {name: vector for name, vector in state.items() if name not in uplink_state}
    return own_state, uplink_state


def _aggregated_columns(method: DeviceMethod, plan: Assignment) -> Vector | slice:
    """The shared mask if all rows are zero elsewhere; otherwise all coordinates."""
    if rows_share_mask(method.estimator, method.possible_compressors):
        return cast("SupportsMask", method.compressor).mask(method.width, plan.common_mask_key)
    return slice(None)


def _state_of(senders: Mapping[int, _Sender]) -> StateVectors:
    state = {}
    for device, sender in senders.items():
        for side, vectors in sender._asdict().items():
            for name, vector in vectors.items():
                state[f"{_PREFIX}{device}.{side}.{name}"] = vector
    return state


def _aggregator_states_of(state: StateVectors) -> States:
    arrays = {key.removeprefix(_AGGREGATOR_PREFIX): array for key, array in state.items()}
    return states_from_arrays(arrays)


def _senders_of(state: StateVectors) -> dict[int, _Sender]:
    vectors: dict[int, dict[str, dict[str, Vector]]]
    vectors = defaultdict(lambda: {"device": {}, "server": {}})
    for key, vector in state.items():
        if key.startswith(_AGGREGATOR_PREFIX):
            continue
        device, side, name = key.removeprefix(_PREFIX).split(".", maxsplit=2)
        vectors[int(device)][side][name] = vector
    return {device: _Sender(**sides) for device, sides in vectors.items()}
