"""Snapshots of a run between two rounds, from which it continues to the same model."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.audit import Ledger
from comlad.engine import DeviceState, DeviceStates, LastAccepted, SentModel, ServerState
from comlad.errors import ConfigError
from comlad.estimators import StateVectors
from comlad.experiment import Experiment, Prepared, write_experiment
from comlad.runs import Totals

Arrays = Mapping[str, NDArray[np.generic]]

# Keys of [devices] that may change when a run is resumed: they affect when a round closes, not what
# it computes; or they are the remedy for a false number of samples, which stays in a snapshot.
_MAY_CHANGE = ("deadline_s", "quorum", "too_few", "repeats", "samples", "cap")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a run between two rounds; random draws have none, as they depend on seed and t.

    Args:
        round: t, the number of closed rounds.
        arrays: By path: "model", "aggregate", "last_accepted" (rows of device id, next round and
            checksum), "samples" (rows of device id and number), "decoder/NAME", "step/NAME",
            "estimators/DEVICE/NAME" (kept at the server), and for devices in the same process
            "devices/DEVICE/FIELD/NAME", with the fields of `DeviceState`; "audit/last_model";
            "downlink/NAME", as in `SentModel.to_arrays`.
        summary: The "initial" metrics, the "totals" of the rounds and the "audit" ledger, as JSON.
    """

    round: int
    arrays: Arrays
    summary: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        state: ServerState,
        summary: Mapping[str, Any],
        device_states: DeviceStates,
        ledger: Ledger | None = None,
    ) -> "Snapshot":
        """The snapshot of a run with these states of server, devices and auditor."""
        arrays: dict[str, NDArray[np.generic]] = {"model": state.model}
        if ledger is not None:
            summary = {**summary, "audit": ledger.to_json()}
            if ledger.last_model is not None:
                arrays["audit/last_model"] = ledger.last_model
        if state.aggregate is not None:
            arrays["aggregate"] = state.aggregate
        arrays |= {f"decoder/{name}": array for name, array in state.decoder_state.items()}
        arrays |= {f"step/{name}": array for name, array in state.step_state.items()}
        if state.sent is not None:
            arrays |= {f"downlink/{name}": array for name, array in state.sent.to_arrays().items()}
        if state.samples:
            arrays["samples"] = np.array(sorted(state.samples.items()), np.int64)
        if state.last_accepted:
            rows = [(device, *accepted) for device, accepted in state.last_accepted.items()]
            arrays["last_accepted"] = np.array(rows, np.int64)
        for device, vectors in state.estimator_states.items():
            arrays |= {f"estimators/{device}/{name}": array for name, array in vectors.items()}
        for device, device_state in device_states.items():
            for field_name, vectors in device_state._asdict().items():
                prefix = f"devices/{device}/{field_name}"
                arrays |= {f"{prefix}/{name}": array for name, array in (vectors or {}).items()}
        return cls(state.round, arrays, summary)

    def server_state(self, prepared: Prepared) -> ServerState:
        """The server's state in the snapshot.

        Raises:
            ConfigError: The model does not fit the experiment.
        """
        model = self.arrays.get("model")
        shape, dtype = (prepared.objective.dimension,), prepared.objective.dtype
        if model is None or model.shape != shape or model.dtype != dtype:
            found = "none" if model is None else f"{model.dtype} {model.shape}"
            raise ConfigError(f"model {found}: must be {dtype} {shape}")
        estimator_states: dict[int, dict[str, Any]] = {}
        for path, array in self._under("estimators/").items():
            device, _, name = path.partition("/")
            estimator_states.setdefault(int(device), {})[name] = array
        rows = self.arrays.get("last_accepted")
        sent = None
        if prepared.experiment.downlink.bits is not None:
            sent = SentModel.from_arrays(self._under("downlink/"), model)
        return ServerState(
            round=self.round,
            model=model,
            estimator_states=estimator_states,
            last_accepted={
                device: LastAccepted(next_round, checksum)
                for device, next_round, checksum in (() if rows is None else rows.tolist())
            },
            aggregate=self.arrays.get("aggregate"),  # type: ignore[arg-type]
            decoder_state=self._under("decoder/"),
            step_state=self._under("step/"),
            samples=dict(self.arrays["samples"].tolist()) if "samples" in self.arrays else {},
            sent=sent,
        )

    def totals(self) -> Totals:
        """A copy of the totals of the closed rounds."""
        return Totals.from_json(self.summary["totals"])

    def ledger(self) -> Ledger | None:
        """The state of the auditor; None in a run without audits."""
        table = self.summary.get("audit")
        return Ledger.from_json(table, self.arrays.get("audit/last_model")) if table else None

    def device_states(self) -> DeviceStates:
        """The states of the devices; empty if they were in other processes."""
        by_device: dict[int, dict[str, dict[str, Any]]] = {}
        for path, array in self._under("devices/").items():
            device, field_name, name = path.split("/", 2)
            fields = by_device.setdefault(int(device), {"estimator": {}, "attack": {}})
            fields.setdefault(field_name, {})[name] = array
        return {device: DeviceState(**fields) for device, fields in by_device.items()}

    def _under(self, prefix: str) -> StateVectors:
        return {
            path.removeprefix(prefix): array
            for path, array in self.arrays.items()
            if path.startswith(prefix)
        }


def fixed_settings(experiment: Experiment) -> dict[str, Any]:
    """The tables of everything that a resumed run must have in common with the earlier one.

    That is all but the name, the number of rounds, the evaluation, settings for when a round
    closes, and the bounds of weights. With [privacy] the number of rounds determines the noise.
    """
    tables = write_experiment(experiment)
    for key in ("name", "evaluation", *(() if experiment.privacy else ("rounds",))):
        del tables[key]
    skips = experiment.devices.quorum is not None and experiment.devices.skips_rounds
    for key in _MAY_CHANGE:
        if not (skips and key == "quorum"):
            tables["devices"].pop(key, None)
    return tables
