"""A compressor of a person's own is used, or refused before the run."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.paths import ROOT
from support.samples import dense_payload, small
from support.simulated_rounds import simulate

from comlad.algorithms.compression import COMPRESSORS, Draws, Identity, Payload
from comlad.errors import ConfigError
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun


@dataclass(frozen=True)
class Changed(Identity):
    change: Any = None

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        changed: Payload = self.change(super().compress(vector, draws))
        return changed


def prepare_with(change: Callable[[Payload], Payload]) -> PreparedRun:
    return prepare(replace(small().experiment, compressor=Changed("float64", change)))


def test_is_used_if_it_derives_from_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(COMPRESSORS.builtin, "changed", Changed)

    *_, (state, _) = simulate(prepare_with(lambda payload: dense_payload(0 * payload.values)))

    assert not state.model.any()


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"value_bytes": bytes(48)}, "read"),
        ({"value_bytes": bytes(47)}, "48 bytes"),
        ({"value_bytes": np.ones(6).data}, "memoryview"),
        ({"index_bytes": bytes(1)}, "49.*max_bytes.*48"),
    ],
)
def test_is_refused_if_its_bytes_are_wrong(fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(ConfigError, match=rf"^\[compressor\] Changed.*{reason}"):
        prepare_with(lambda payload: replace(payload, **fields))


def test_a_second_stage_without_bounds_leaves_the_choice_to_the_first() -> None:
    int8 = {"kind": f"{ROOT}/examples/plugins/int8.py:Int8"}
    top_k, scaled = ({"kind": kind, "keep": 3} for kind in ("top-k", "random-sparsification"))

    small(estimator={"kind": "ef21"}, compressor=[top_k, int8])
    small(estimator={"kind": "diana"}, compressor=[scaled, int8])
    with pytest.raises(ConfigError, match="contractive"):
        small(estimator={"kind": "ef21"}, compressor=[scaled, int8])
