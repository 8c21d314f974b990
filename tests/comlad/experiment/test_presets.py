"""The [exchange] table: its defaults, refusals and warnings."""

from typing import Any

import pytest
from samples import config_error, draws, exchanging, fresh_rng, small

from comlad.experiment import prepare, read_experiment, run_warnings, write_experiment

MASK = "compressor.kind=round-robin compressor.keep=0.5 step.learning_rate=1"


def written(settings: str = "") -> dict[str, Any]:
    experiment = prepare(read_experiment(exchanging(*settings.split()))).experiment
    assert read_experiment(write_experiment(experiment)) == experiment
    return write_experiment(experiment)


@pytest.mark.parametrize(
    ("settings", "estimator", "rule"),
    [
        ("", "sparse-loco", "mean-of-senders"),
        ("devices.tolerate=1", "own-model", "trimmed-mean"),
        ("devices.tolerate=1 aggregator.kind=median", "own-model", "median"),
        ("exchange.coordinates=round-robin", "own-model", "mean"),
        ("exchange.coordinates=all", "diloco", "mean"),
        ("exchange.coordinates=all exchange.values=16", "diloco", "mean"),
        ("exchange.coordinates=all exchange.values=2", "own-model", "mean"),
    ],
)
def test_chooses_parts_without_a_warning(settings: str, estimator: str, rule: str) -> None:
    tables = written(settings)

    assert (tables["estimator"]["kind"], tables["aggregator"]["kind"]) == (estimator, rule)
    assert not run_warnings(prepare(read_experiment(tables)))


@pytest.mark.parametrize("values", [1, 2, 8, 16, 32])
@pytest.mark.parametrize("coordinates", ["round-robin", "top-k"])
def test_sends_as_many_bits_as_it_is_given(coordinates: str, values: int) -> None:
    exchange = {"coordinates": coordinates, "values": values, "bits": 0.3}
    compressor = read_experiment(exchanging(exchange=exchange)).compressor

    payload = compressor.compress(fresh_rng().normal(size=10**5), draws(0, bytes(16)))

    size = len(payload.value_bytes) + len(payload.index_bytes)
    assert 8 * size / 10**5 == pytest.approx(0.3, rel=0.03)


@pytest.mark.parametrize(
    ("settings", "bits"),
    [
        ("exchange.values=2", 2),
        ("step.momentum=0.5", 8),
        ("exchange.down.values=32", None),
        ("downlink.bits=4", 4),
    ],
)
def test_compresses_the_downlink(settings: str, bits: int | None) -> None:
    assert written(settings)["downlink"].get("bits") == bits


@pytest.mark.parametrize(
    ("key", "batch"), [("", 8), ("sampling.batch_size=3", 3), ("sampling.batch_size=2", 2)]
)
def test_has_minibatches(key: str, batch: int) -> None:
    assert written(key)["sampling"]["batch_size"] == batch


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ("aggregator.kind=median", "kind = 'median': with top-k few devices send a coordinate"),
        ('aggregator.before=[{kind="nnm"}]', "before = 'nnm': with top-k"),
        (f"estimator.kind=ef14 {MASK}", "kind = 'ef14': must be own-model"),
        (f"estimator.kind=sparse-loco {MASK}", "must be own-model with a common mask"),
        (f"estimator.kind=diloco {MASK}", "diloco never sends what it leaves out"),
        (f"exchange.bits=1 {MASK}", "[compressor]: must be left out with [exchange]"),
        ("exchange.coordinates=all exchange.bits=1", "bits = 1.0: must be left out"),
        ("exchange.bits=3", "[exchange] bits = 3.0: must be above 0 and at most values, 2"),
        ("exchange.error=2", "[exchange] error = 2.0: must be from 0 to 1"),
        ("exchange.down.values=2 downlink.bits=4", "must be left out with [downlink] bits"),
        ("local.learning_rate=1", "must be left out with an optimizer"),
        ("sampling.batch_size=2 sampling.batch_size=3", "[local] batch is another name"),
        ("local.optimizer.kind=adam", "did you mean 'adamw'?"),
        ("local.optimizer.clip=-1", "[local] optimizer clip = -1.0"),
    ],
)
def test_refuses(settings: str, error: str) -> None:
    assert error in config_error(exchanging(*settings.split()))


@pytest.mark.parametrize("setting", ["exchange.bits=1", "estimator.kind=own-model"])
def test_needs_an_optimizer(setting: str) -> None:
    tables = exchanging(setting, "step.learning_rate=1", local=None)

    assert "must be with [local] optimizer" in config_error(tables)


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ("step.learning_rate=2", "moves the model 2 times as far"),
        ("step.learning_rate=2e-4", "hardly trains"),
        ("step.momentum=0.9", "multiplies the rate by 10"),
        ("exchange.coordinates=top-k devices.tolerate=1", "Byzantine devices alone decide"),
        ("audit.per_round=1 coding.tasks=redrawn", "sends its state of 3,200 bytes"),
    ],
)
def test_warns(settings: str, warning: str) -> None:
    (found,) = run_warnings(prepare(read_experiment(exchanging(*settings.split()))))

    assert warning in found


def test_warns_without_an_optimizer_too() -> None:
    settings = "local.steps=2 local.learning_rate=0.1 step.learning_rate=1 compressor.index=common"

    rate, mask = run_warnings(small(*settings.split(), estimator={"kind": "ef14"}))

    assert "10 times as far" in rate
    assert "ef14 with local steps and a common mask" in mask


def test_names_the_shortest_chunk_that_keeps_a_value() -> None:
    top_k = "exchange.coordinates=top-k", "exchange.bits=0.156"

    error = config_error(exchanging(*top_k, "exchange.chunk=16"))

    assert error.startswith("[exchange] chunk = 16: must be at least 65 with bits = 0.156")


@pytest.mark.parametrize(
    ("setting", "error", "rate"),
    [("bits=0.156", 0.796, 2.8), ("bits=2", 0, 1.1), ("error=1", 1, 1), ("error=0.9", 0.9, 1.4)],
)
def test_makes_up_for_the_decay_of_turns(setting: str, error: float, rate: float) -> None:
    tables = written(f"exchange.coordinates=round-robin exchange.{setting}")

    assert tables["estimator"]["error"] == pytest.approx(error, abs=1e-3)
    assert tables["step"]["learning_rate"] == rate
