"""The rounding tolerance of audits, which an attacker cannot obtain by claiming other hardware."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import PATIENCE_S
from support.expected_errors import raises
from support.loopback import loopback_server, run_on_loopback
from support.notices import codes
from support.parity import run_simulated

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.arithmetic import Arithmetic
from comlad.wire.welcome import Welcome
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.audit.verifier import Verifier
from comlad_server.monitoring.advice.before import before_run
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.integration

ADAM = {"step": {"kind": "adam", "learning_rate": 0.01}}
SIGN = {"compressor": {"kind": "scaled-sign"}, "estimator": {"kind": "plain", "biased": True}}
MLP = {"problem": {"kind": "torch", "model": "mlp", "data": "digits", "split": "iid"}}
LISTED = {"audit": {"per_round": 3, "closing": 0, "heterogeneous": [2]}}


def experiment(**changes: Any) -> PreparedRun:
    """Device 2 adds noise that is far below the tolerance."""
    deviation = 1e-6 if "problem" in changes else 1e-14
    tables = {
        "rounds": 3,
        "devices": {"count": 3, "byzantine": [2], "deadline_s": PATIENCE_S},
        "problem": {"kind": "softmax-regression", "split": "iid"},
        "aggregator": {"before": [{"kind": "arc"}]},
        "attack": {"kind": "gaussian", "around": "own", "deviation": deviation},
        "step": {"learning_rate": 0.1},
        "audit": {"per_round": 3, "closing": 0},
    }
    return prepare(read_experiment(tables | changes))


def caught(summary: dict[str, Any]) -> list[int]:
    return [each["device"] for each in summary["audit"]["caught"]]


def claim(monkeypatch: pytest.MonkeyPatch, **changes: Any) -> None:
    """Make device 2 claim a different fingerprint or build."""
    arithmetic = Welcome.arithmetic

    def claimed(welcome: Welcome, local: Any) -> Arithmetic:
        own = arithmetic(welcome, local)
        fields = {"fingerprint": own.fingerprint, "build": own.build, **changes}
        return Arithmetic(**fields) if 2 in welcome.devices else own

    monkeypatch.setattr(Welcome, "arithmetic", claimed)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        pytest.param(ADAM, marks=pytest.mark.long),
        pytest.param(SIGN, marks=pytest.mark.long),
        pytest.param(MLP, marks=pytest.mark.torch),
    ],
)
def test_a_host_with_the_servers_arithmetic_must_send_exact_bytes(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    prepared = experiment(**changes)

    with loopback_server(prepared, tmp_path) as server, server.devices([0, 1]):
        server.connect([2])
        summary = server.finish()

    assert caught(summary) == caught(run_simulated(prepared, tmp_path / "simulated")) == [2]


@pytest.mark.parametrize(
    ("changes", "claimed"), [(ADAM, {"fingerprint": bytes(32)}), (SIGN, {"build": "numpy 1.26.0"})]
)
def test_refuses_different_arithmetic_if_the_method_amplifies_rounding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changes: Any, claimed: Any
) -> None:
    claim(monkeypatch, **claimed)

    with loopback_server(experiment(**changes), tmp_path) as server:
        with pytest.raises(ServerRefusedError, match="would fail audits"):
            server.connect([2]).result(PATIENCE_S)
        server.stop()
    with raises("conflict", "audit.heterogeneous") as caught:
        before_run(experiment(**changes | LISTED))
    assert "can amplify a rounding error" in str(caught.value)


def test_a_refused_host_can_join_without_audits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    claim(monkeypatch, fingerprint=bytes(32))
    tables = {
        "rounds": 2,
        "devices": {"count": 3},
        "problem": {"kind": "softmax-regression", "split": "iid"},
        "aggregator": {"kind": "majority-vote"},
        "step": {"learning_rate": 0.01},
    }
    refusal = r"a new run without \[audit\]"

    with loopback_server(tables | {"audit": {"per_round": 1}}, tmp_path) as server:
        with pytest.raises(ServerRefusedError, match=refusal):
            server.connect([2]).result(PATIENCE_S)
        server.stop()
    summary = run_on_loopback(prepare(read_experiment(tables)), tmp_path / "unaudited")

    assert summary["accepted"] == 2 * 3


@pytest.mark.long
def test_allows_different_arithmetic_in_float64_with_sgd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    claim(monkeypatch, fingerprint=bytes(32))

    assert not caught(run_on_loopback(experiment(), tmp_path))
    with loopback_server(experiment(audit={"heterogeneous": []}), tmp_path / "strict") as server:
        with pytest.raises(ServerRefusedError, match=r"audit\.heterogeneous"):
            server.connect([2]).result(PATIENCE_S)
        server.stop()


@pytest.mark.torch
def test_only_the_operator_grants_the_tolerance_in_float32(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    claim(monkeypatch, fingerprint=bytes(32))

    with loopback_server(experiment(**MLP), tmp_path) as server:
        with pytest.raises(ServerRefusedError, match=r"audit\.heterogeneous"):
            server.connect([2]).result(PATIENCE_S)
        server.stop()
    summary = run_on_loopback(experiment(**MLP | LISTED), tmp_path / "listed")

    assert not caught(summary)
    assert "audit-tolerance-exploitable" in codes(before_run(experiment(**MLP | LISTED)))


@pytest.mark.long
@pytest.mark.parametrize("is_exact", [False, True])
def test_exact_audits_stop_a_backdoor_within_the_tolerance(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_exact: bool
) -> None:
    if not is_exact:
        monkeypatch.setattr(
            "comlad_server.audit.auditor.Verifier", lambda method, _: Verifier(method)
        )
    attack = {"kind": "tolerance-backdoor", "trigger": {"pixels": [0, 32, 39]}}
    # This ε is as small for float64 as the default is for float32.
    step = {"kind": "adam", "learning_rate": 0.1, "epsilon": 1e-17}

    summary = run_simulated(experiment(rounds=70, attack=attack, step=step), tmp_path)

    assert caught(summary) == [2] * is_exact
    assert summary["accuracy"] > 0.9
    assert summary["metrics"]["attack_success_rate"] == pytest.approx(1 - is_exact, abs=0.1)


def test_refuses_to_list_a_device_that_does_not_exist() -> None:
    with raises("invalid-value", "audit.heterogeneous"):
        experiment(audit={"heterogeneous": [3]})
