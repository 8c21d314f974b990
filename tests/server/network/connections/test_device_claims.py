import asyncio
from typing import Any

import pytest
from support.samples import small

from comlad.rounds.arithmetic import Arithmetic, ArithmeticProbe
from comlad_server.network.connections.device_claims import Fingerprints


@pytest.mark.parametrize(
    ("large", "tables", "second"),
    [
        (1, {}, None),
        (1, {"audit": {"per_round": 1}}, "arithmetic_match"),
        (2**22, {}, "arithmetic_match"),
    ],
)
def test_a_large_model_without_audits_takes_one_gradient_for_a_build_that_is_alike(
    large: int, tables: dict[str, Any], second: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "comlad_server.network.connections.device_claims._LARGE_MODEL_DIMENSION", large
    )
    monkeypatch.setattr(ArithmeticProbe, "subset_for", lambda _, devices: devices[0])
    monkeypatch.setattr(ArithmeticProbe, "fingerprint", lambda *_: b"own")
    fingerprints = Fingerprints(small(**tables))
    claims = 2 * [Arithmetic(b"own", "OpenBLAS")] + 2 * [Arithmetic(b"other", "MKL")]

    async def join() -> list[Any]:
        calls = (fingerprints.compare([device], claim) for device, claim in enumerate(claims))
        return [event and event.name() for event in await asyncio.gather(*calls)]

    assert asyncio.run(join()) == [
        "arithmetic_match",
        second,
        "arithmetic_mismatch",
        "arithmetic_mismatch",
    ]
