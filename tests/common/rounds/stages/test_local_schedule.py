"""The decay of the local learning rate, stateless optimizers, and custom optimizers."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.samples import exchanging
from support.scripts import custom_optimizers

import comlad
from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_cli.main import main
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.central

PLUGINS = custom_optimizers.__file__
# Device 4 is caught in round 2, so rounds 2 and 3 are discarded.
ROLLBACK = (
    "audit={per_round=5, closing=0}",
    "devices.byzantine=[4]",
    'attack={kind="sign-flip", schedule={first=2}}',
)


def experiment(*assignments: str, **optimizer: Any) -> dict[str, Any]:
    local = {"steps": 2, "optimizer": {"kind": "sgd", "learning_rate": 0.01, **optimizer}}
    return exchanging(*assignments, preset="diloco", rounds=4, local=local)


def updates(tables: dict[str, Any]) -> Any:
    """The update of device 0 in each round, shape (rounds, Q)."""
    seen = []
    simulation = Simulation(
        prepare(read_experiment(tables)), observe=lambda _, payloads: seen.append(payloads[0])
    )
    while not simulation.session.progress.is_over:
        simulation.record(simulation.run_round())
    return np.array([payload.values for payload in seen if payload is not None])


@pytest.mark.parametrize(
    ("keys", "rate_sums"),
    [
        ({"linear_decay": True}, [15, 11, 7, 3, 7, 3]),  # the steps have the rates 8, 7, …, 1
        ({"warmup": 8}, [3, 7, 11, 15, 11, 15]),
    ],
    ids=str,
)
def test_the_rate_follows_the_kept_rounds(keys: dict[str, Any], rate_sums: list[int]) -> None:
    tables = experiment(
        *ROLLBACK, kind=f"{PLUGINS}:RateMeter", learning_rate=8, stateless=True, **keys
    )

    sent = updates(tables)

    assert sent[:, 0] == pytest.approx(rate_sums)
    assert sent[:, 1] == pytest.approx([1 + 2] * 6)  # no attribute has outlasted a round


def test_a_stateless_optimizer_forgets_its_momentum() -> None:
    """A momentum that starts at zero has no effect on the first step."""
    stateless = updates(experiment("local.steps=1", momentum=0.9, stateless=True))

    assert np.array_equal(stateless, updates(experiment("local.steps=1")))


def test_audits_of_stateless_4_bit_diloco_catch_the_attacker() -> None:
    tables = experiment('preset={kind="diloco", bits=4}', *ROLLBACK, momentum=0.9, stateless=True)

    audit = comlad.run(tables, engine="inprocess", progress=False).summary["audit"]

    assert [finding["device"] for finding in audit["caught"]] == [4]


def test_a_plugin_trains_like_the_built_in_optimizer() -> None:
    custom = updates(experiment(kind=f"{PLUGINS}:HeavyBall"))

    assert np.array_equal(custom, updates(experiment(momentum=0.5)))


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"kind": f"{PLUGINS}:WithoutUpdate"}, "lacks update"),
        ({"kind": f"{PLUGINS}:WithoutBase"}, "must inherit from comlad.algorithms.optimizers"),
        ({"linear_decay": 3}, r"must be at least rounds \(4\)"),
        ({"linear_decay": -1}, "a positive number of rounds"),
    ],
)
def test_refuses_an_unusable_optimizer(keys: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        prepare(read_experiment(experiment(**keys)))


@pytest.mark.long
def test_device_processes_follow_a_rollback_with_a_plugin(tmp_path: Path) -> None:
    tables = experiment(*ROLLBACK, kind=f"{PLUGINS}:HeavyBall", stateless=True, linear_decay=True)

    networked = comlad.run(tables, engine="processes", out=tmp_path, progress=False)
    simulated = comlad.run(tables, engine="inprocess", progress=False)

    assert networked.summary["rounds"] == 6
    assert np.array_equal(networked.model, simulated.model)
    main(["report", str(tmp_path), "--replay"])  # exits if the replay differs
