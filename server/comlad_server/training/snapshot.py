"""Snapshots of a run between two rounds, from which it resumes to the same model."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.errors import ConfigError
from comlad.problems import NO_BUFFERS
from comlad.rounds.buffers import BufferHistory
from comlad.rounds.plan import LastAccepted, RoundPlan, ServerState
from comlad.rounds.stages.downlink import SentModel
from comlad.rounds.states import DeviceState, DeviceStates
from comlad_server.records.totals import Totals
from comlad_server.training.hooks import HookState
from comlad_server.training.round import plan_round
from comlad_server.training.stages.method import Method

_Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a run between two rounds.

    Random generators are not saved, because their draws depend only on the seed and the round.

    Args:
        round: t, the number of closed rounds.
        arrays: Maps paths to arrays. Every run may have these paths:

            - "model", "buffers", "aggregate" and "discarded", as in `ServerState`.
            - "last_accepted", with rows of device id, next round and checksum.
            - "samples", with rows of device id and sample count.
            - "STAGE/NAME" for the state of the aggregator, the step and the downlink.
            - "buffer_history/NAME", if the model has buffers.
            - "estimators/DEVICE/NAME" and "hooks/HOOK/NAME".

            In-process runs add "devices/DEVICE/FIELD/NAME" with the fields of `DeviceState`. A
            simulated clock adds "delta_base".
        values: JSON values: the "initial" metrics, the "totals", the "evidence" for the verdict,
            the "absent" devices, the values of the "hooks", and the state of a simulated "clock".
            In-process runs add the "buffer_ids" of their processes.
    """

    round: int
    arrays: _Arrays
    values: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def from_states(
        cls,
        state: ServerState,
        samples: Mapping[int, int],
        hooks: Mapping[str, HookState],
        values: Mapping[str, Any],
        device_states: DeviceStates,
    ) -> Snapshot:
        """Flatten the states of the server, the hooks and the in-process devices into arrays."""
        accepted = [
            (device, reply.next_round, reply.checksum)
            for device, reply in state.last_accepted.items()
        ]
        history = state.buffer_history
        tree = {
            "model": state.model,
            "buffers": state.buffers if len(state.buffers) else None,
            "buffer_history": None if history is None else history.to_arrays(),
            "aggregate": state.aggregate,
            "aggregator": state.aggregator_state,
            "step": state.step_state,
            "downlink": None if state.sent is None else state.sent.to_arrays(),
            "samples": np.array(sorted(samples.items()), np.int64).reshape(-1, 2),
            "last_accepted": np.array(accepted, np.int64).reshape(-1, 3),
            "estimators": state.estimator_states,
            "discarded": np.array([state.discarded]) if state.discarded else None,
            "hooks": {name: hook.arrays for name, hook in hooks.items()},
            "devices": {
                device: device_state._asdict() for device, device_state in device_states.items()
            },
        }
        hook_values = {name: hook.values for name, hook in hooks.items()}
        return cls(state.round, _flatten(tree), {**values, "hooks": hook_values})

    def server_state(self, method: Method) -> ServerState:
        """The server's state; raises ConfigError if it does not fit the method."""
        model = self.arrays.get("model")
        objective = method.local.objective
        expected = f"{np.dtype(objective.dtype)} {(objective.dimension,)}"
        actual = "missing" if model is None else f"{model.dtype} {model.shape}"
        if model is None or actual != expected:
            message = f"the saved model is {actual}, but the experiment's model is {expected}"
            raise ConfigError(message, code="mismatch")

        buffers = self.arrays.get("buffers", NO_BUFFERS)
        count = len(method.initial_buffers)
        if len(buffers) != count:
            message = f"the saved model has {len(buffers)} buffer values instead of {count}"
            raise ConfigError(message, code="mismatch")

        estimators = _group_by_folder(self._arrays_in("estimators"))
        last_accepted = {
            device: LastAccepted(next_round, checksum)
            for device, next_round, checksum in self.arrays["last_accepted"].tolist()
        }
        discarded = int(self.arrays["discarded"][0]) if "discarded" in self.arrays else 0
        return ServerState(
            round=self.round,
            model=model,
            estimator_states={int(device): state for device, state in estimators.items()},
            last_accepted=last_accepted,
            aggregate=self.arrays.get("aggregate"),
            aggregator_state=self._arrays_in("aggregator"),
            step_state=self._arrays_in("step"),
            sent=method.downlink.start(model, self._arrays_in("downlink")),
            buffers=buffers,
            buffer_history=BufferHistory.start(buffers, self._arrays_in("buffer_history")),
            discarded=discarded,
        )

    def with_transit(
        self,
        clock: Mapping[str, Any],
        sent: SentModel | None,
        delta_base: RoundPlan | None,
        buffer_ids: Sequence[tuple[tuple[int, ...], int]] = (),
    ) -> Snapshot:
        """Add the state of a simulation whose messages may still be in transit.

        Args:
            clock: The state of the simulated clock; empty if there is none.
            sent: The state of a compressed downlink, with the recent updates that devices may need.
            delta_base: The plan whose model is the base of the next lossless delta.
            buffer_ids: Each process that has buffers, with their id.
        """
        tree = {
            "downlink": None if sent is None else sent.to_arrays(updates=len(sent.updates)),
            "delta_base": None if delta_base is None else delta_base.model,
        }
        values = dict(self.values)
        if clock:
            values["clock"] = clock
        if buffer_ids:
            values["buffer_ids"] = buffer_ids
        return Snapshot(self.round, {**self.arrays, **_flatten(tree)}, values)

    def delta_base(self, method: Method, state: ServerState) -> RoundPlan | None:
        """The plan from which the next broadcast may be a delta, if it was saved."""
        model = self.arrays.get("delta_base")
        if model is None:
            return None
        previous_plan = plan_round(method, replace(state, round=self.round - 1))
        return replace(previous_plan, model=model)

    def absent(self) -> set[int]:
        """The devices that were not connected when the last round closed."""
        return set(self.values.get("absent", ()))

    def samples(self) -> dict[int, int]:
        """The sample count of each device by id; empty if replies are not weighted."""
        return dict(self.arrays["samples"].tolist())

    def totals(self) -> Totals:
        """A copy of the totals of the closed rounds."""
        return Totals.from_json(self.values["totals"])

    def hook_states(self) -> dict[str, HookState]:
        """The saved state of each hook, by name."""
        return {
            name: HookState(saved, self._arrays_in(f"hooks/{name}"))
            for name, saved in self.values["hooks"].items()
        }

    def device_states(self) -> DeviceStates:
        """The devices' states; empty if the devices ran in different processes."""
        states = {}
        # Attackers share a search only if they share their arrays, so equal states become one.
        attack: _Arrays = {}
        for device, arrays in _group_by_folder(self._arrays_in("devices")).items():
            fields = _group_by_folder(arrays)
            if "attack" in fields and not _are_equal(attack, fields["attack"]):
                attack = fields["attack"]
            states[int(device)] = DeviceState(
                estimator=fields.get("estimator", {}),
                attack=attack if "attack" in fields else {},
                simulated=fields.get("simulated"),
            )
        return states

    def _arrays_in(self, folder: str) -> _Arrays:
        """The arrays in a folder, keyed by their paths relative to that folder."""
        prefix = f"{folder}/"
        return {
            path.removeprefix(prefix): array
            for path, array in self.arrays.items()
            if path.startswith(prefix)
        }


def _are_equal(first: _Arrays, second: _Arrays) -> bool:
    has_same_names = first.keys() == second.keys()
    return has_same_names and all(np.array_equal(first[name], second[name]) for name in first)


def _flatten(tree: Mapping[Any, Any], prefix: str = "") -> dict[str, NDArray[Any]]:
    """The arrays in nested mappings by their path, without the entries that are None."""
    arrays: dict[str, NDArray[Any]] = {}
    for name, value in tree.items():
        if isinstance(value, Mapping):
            arrays |= _flatten(value, f"{prefix}{name}/")
        elif value is not None:
            arrays[f"{prefix}{name}"] = value
    return arrays


def _group_by_folder(arrays: _Arrays) -> dict[str, _Arrays]:
    """Group arrays by the first component of their path."""
    groups: dict[str, dict[str, NDArray[Any]]] = defaultdict(dict)
    for path, array in arrays.items():
        first, _, rest = path.partition("/")
        groups[first][rest] = array
    return dict(groups)
