"""A vote on signs that are read from the replies' bytes equals the vote on decoded floats."""

from dataclasses import replace

import numpy as np
import pytest
from support.samples import (
    accept,
    close_with,
    first_plan,
    initial_state,
    payloads_for,
    replies_to,
    with_dense_aggregator,
)
from support.simulated_rounds import simulate

from comlad.algorithms.compression import Payload
from comlad.errors import MessageError
from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

MIN_LONG_WIDTH = "comlad_server.training.stages.aggregator_variants._MIN_LONG_WIDTH"
# Half of these values fill neither their last chunk nor their last byte.
DIMENSION = 5_006
# Scales as bfloat16 codes.
TINY = 0x0001
HUGE = 0x7F7F
INFINITY = 0x7F80
NAN = 0x7FC0
MINUS_ZERO = 0x8000
MINUS_ONE = 0xBF80


@pytest.fixture(autouse=True, params=["decoded", "encoded"])
def _as_for_a_long_model(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MIN_LONG_WIDTH, 100)
    if request.param == "encoded":
        monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 8000)


def voting(bits: int = 1, factor: float = -1.0) -> PreparedRun:
    quantizer = {"kind": "chunk-quantization", "bits": bits, "chunk": 1024}
    tables = {
        "rounds": 2,
        "preset": "low-bandwidth",
        "devices": {"count": 6, "byzantine": 1},
        "problem": {"kind": "quadratic", "dimension": DIMENSION, "heterogeneity": 3.0},
        "compressor": [{"kind": "round-robin", "keep": 0.5}, quantizer],
        "attack": {"kind": "sign-flip", "factor": factor},
    }
    return prepare(read_experiment(tables))


def with_first_scales(payload: Payload, *codes: int) -> Payload:
    scales = np.array(codes, "<u2").tobytes()
    return replace(payload, value_bytes=scales + bytes(payload.value_bytes[len(scales) :]))


@pytest.mark.parametrize("bits", [1, 2, 4])
def test_gives_the_models_and_measures_of_floats(
    bits: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    fast = voting(bits)
    assert fast.method.aggregator.reads_signs
    monkeypatch.setattr(MIN_LONG_WIDTH, DIMENSION + 1)
    plain = voting(bits)
    assert not plain.method.aggregator.reads_signs

    actual, expected = (
        [(state.model.tobytes(), outcome) for state, outcome in simulate(run)]
        for run in (fast, plain)
    )

    assert actual == expected


@pytest.mark.parametrize("scales", [(0, 0, 0), (TINY, 0, HUGE), (HUGE, HUGE, 0)])
def test_treats_hostile_scales_like_the_plain_rule(scales: tuple[int, ...]) -> None:
    fast = voting()
    plan = first_plan(fast)
    payloads = dict(enumerate(payloads_for(fast, plan)))
    payloads[0] = with_first_scales(payloads[0], *scales)
    del payloads[3]  # an absent device

    actual, outcome = close_with(fast, plan, initial_state(fast), payloads)
    expected, _ = close_with(with_dense_aggregator(fast), plan, initial_state(fast), payloads)

    assert outcome.skipped is None
    assert actual.model.tobytes() == expected.model.tobytes()


def test_rejects_the_same_replies_as_the_plain_rule() -> None:
    one_bit = voting()
    payload = payloads_for(one_bit, first_plan(one_bit))[0]
    data = bytes(payload.value_bytes)
    cases = [(one_bit, wrong) for wrong in (b"", data[:-1], data + b"\0", data[:-1] + b"\xff")]
    for code in (INFINITY, NAN, MINUS_ZERO, MINUS_ONE):
        cases.append((one_bit, bytes(with_first_scales(payload, 0, 0, code).value_bytes)))
    # With two bits, the sum of two finite scales can overflow.
    two_bits = voting(bits=2)
    payload = payloads_for(two_bits, first_plan(two_bits))[0]
    cases.append((two_bits, bytes(with_first_scales(payload, HUGE, HUGE).value_bytes)))

    for run, values in cases:
        assert error_code(run, values) == error_code(with_dense_aggregator(run), values)


def error_code(run: PreparedRun, values: bytes) -> str:
    with pytest.raises(MessageError) as caught:
        accept(replies_to(run, first_plan(run)), 0, values, b"")
    return caught.value.code


def test_the_measures_do_not_depend_on_an_attackers_scale() -> None:
    run = voting()
    (attacker,) = run.experiment.byzantine

    _, outcome = next(simulate(run))
    _, scaled_outcome = next(simulate(voting(factor=-1e20)))

    assert outcome == scaled_outcome
    assert sum(outcome.influences.values()) == pytest.approx(1)
    assert outcome.influences[attacker] == min(outcome.influences.values())
    assert outcome.distances[attacker] == max(outcome.distances.values())
    assert outcome.norms[attacker] ** 2 == pytest.approx(DIMENSION / 2)  # its number of votes
