"""Audits over gRPC."""

import json
import re
from concurrent.futures import wait
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    SMALL,
    devices,
    free_address,
    read_rounds,
    run_summary,
    serving,
    wait_until,
    write_experiment_file,
)
from support.loopback import loopback_server, run_on_loopback
from support.parity import is_replayed, replay, run_simulated
from support.tools.audit_trials import WITHOUT_AVX

from comlad.experiment.toml_tables import read_experiment
from comlad.wire.control import ReadyClaims, encode_ready
from comlad_cli.commands.watch import status_line
from comlad_deploy.keys.authority import make_keys
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.network.audits import AuditEnforcement
from comlad_server.records.events.defense import AuditFailed
from comlad_server.records.reader import RunReader
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

HONEST: dict[str, Any] = SMALL | {
    "rounds": 6,
    "devices": {"count": 5, "tolerate": 2, "deadline_s": PATIENCE_S},
    "audit": {"per_round": 5, "closing": 2},
}
ATTACKED = HONEST | {
    "devices": HONEST["devices"] | {"byzantine": [3]},
    "attack": {"kind": "sign-flip"},
}
FIXED = {
    "coding": {"tasks": "fixed"},
    "problem": {"kind": "softmax-regression", "split_among": "all"},
}
# The device, the round and the factor of the attack.
CAUGHT = re.compile(r"device 3 .*round 0\b.*-2 times")


def caught(summary: dict[str, Any]) -> list[tuple[int, str]]:
    return [(each["device"], each["kind"]) for each in summary["audit"]["caught"] if each["out"]]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        pytest.param({"rounds": 1}, marks=pytest.mark.long),
        pytest.param(FIXED, marks=pytest.mark.long),
    ],
)
def test_catches_as_in_one_process(tmp_path: Path, changes: dict[str, Any]) -> None:
    prepared = prepare(read_experiment(ATTACKED | changes))

    with loopback_server(prepared, tmp_path) as server, server.devices([0, 1, 2, 4]):
        with pytest.raises(ServerRefusedError, match=CAUGHT):
            server.connect([3]).result(PATIENCE_S)
        summary = server.finish()

    simulated = run_simulated(prepared, tmp_path / "simulated")
    for key in ("model_sha256", "audit", "faults", "rounds"):
        assert summary[key] == simulated[key]
    assert (
        replay(ATTACKED | changes, server.out, prepared.experiment.rounds)
        == summary["model_sha256"]
    )
    (reason,) = [each.reason for each in server.events if isinstance(each, AuditFailed)]
    assert CAUGHT.search(reason)
    list((run := RunReader(server.out)).read())
    assert reason in status_line(run.status())


@pytest.mark.long
def test_keeps_the_other_devices_of_a_process_without_a_key(tmp_path: Path) -> None:
    devices = HONEST["devices"] | {"byzantine": [2, 3], "per_round": 5}
    audit = {"per_round": 5, "closing": 0}
    attack = {"kind": "sign-flip", "schedule": {"rounds": [0], "turns": 2}}
    changes = {"rounds": 4, "devices": devices, "audit": audit, "attack": attack}
    prepared = prepare(read_experiment(ATTACKED | changes))

    summary = run_on_loopback(prepared, tmp_path / "networked", 5)

    simulated = run_simulated(prepared, tmp_path / "simulated", 5)
    assert caught(summary) == [(2, "wrong")]
    assert all(summary[key] == simulated[key] for key in ("model_sha256", "audit", "faults"))


@pytest.mark.long
def test_the_seed_does_not_predict_the_draws(tmp_path: Path) -> None:
    # The default fills the server's idle time, so a loaded machine would audit every reply.
    prepared = prepare(read_experiment(HONEST | {"rounds": 25, "audit": {"per_round": 1}}))

    for name in "ab":
        run_on_loopback(prepared, tmp_path / name, 5)

    one, other = ([line["audited"] for line in read_rounds(tmp_path / name)] for name in "ab")
    assert one != other


# With f = 2, the round needs the device's second attempt.


def test_refuses_a_device_without_audit_support(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "comlad_device.client.attempt.encode_ready", lambda *_: encode_ready(ReadyClaims())
    )

    with loopback_server(HONEST, tmp_path) as server:
        with pytest.raises(ServerRefusedError, match=r"^FAILED_PRECONDITION: .*audit"):
            server.connect([0]).result(PATIENCE_S)
        server.stop()


@pytest.mark.long
def test_a_catch_outlives_a_server_that_fails_before_it_excludes(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch, loopback_server(ATTACKED, tmp_path) as server:
        patch.setattr(AuditEnforcement, "_announce", lambda *_: 1 / 0)
        with server.devices([0, 1, 2, 4], [3]), pytest.raises(ZeroDivisionError):
            server.finish()
    assert not read_rounds(server.out)

    with loopback_server(ATTACKED, tmp_path, resume=True) as server:
        with pytest.raises(ServerRefusedError, match=CAUGHT):
            server.connect([3]).result(PATIENCE_S)
        with server.devices([0, 1, 2, 4]):
            assert caught(server.finish()) == [(3, "wrong")]

    assert is_replayed(server.out)


@pytest.mark.long
@pytest.mark.parametrize("case", ["revoked", "server dies", "not revoked", "read-only"])
def test_revokes_the_key_for_later_runs(
    tmp_path: Path, case: str, caplog: pytest.LogCaptureFixture
) -> None:
    make_keys(keys := tmp_path / "keys", 5, groups=(groups := ["0-2", "3-4"]))
    tables = ATTACKED | {"audit": HONEST["audit"] | {"revoke": case != "not revoked"}}
    if case == "read-only":
        (keys / "server/caught").touch()
    if case == "server dies":
        with (
            pytest.MonkeyPatch.context() as patch,
            loopback_server(tables, tmp_path, keys=keys) as server,
        ):
            patch.setattr(AuditEnforcement, "_announce", lambda *_: 1 / 0)
            with server.devices([0, 1, 2], [3], [4]), pytest.raises(ZeroDivisionError):
                server.finish()
        assert not list(server.out.glob("audits/*-key"))  # the ban was still provisional

    with loopback_server(tables, tmp_path, keys=keys, resume=True) as server:
        byzantine = server.connect([3])
        other = server.connect([4])
        if case == "server dies":  # the run does not wait for them
            wait([byzantine, other], PATIENCE_S)
        with server.devices([0, 1, 2]):
            assert CAUGHT.search(str(byzantine.exception(PATIENCE_S)))
            assert "audit" in str(other.exception(PATIENCE_S))
            assert caught(server.finish()) == [(3, "wrong"), (4, "key")]

    assert ("--revoke 3" in caplog.text) == (case == "read-only")
    with loopback_server(HONEST, tmp_path / "later", keys=keys) as later:
        if case in ("revoked", "server dies"):
            refusal = str(later.connect([4]).exception(PATIENCE_S))
            assert "revoked" in refusal
            assert CAUGHT.search(refusal)
            make_keys(keys, 5, groups=groups)  # replaces it
        with later.devices([0, 1, 2], [3, 4]):
            assert later.finish()["accepted"] == 30


@pytest.mark.long
def test_a_key_stays_banned_with_all_its_ids_after_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = tmp_path / "keys"
    address = free_address()
    make_keys(keys, 5, groups=["0-2", "3-4"])
    honest, byzantine = sorted(keys.glob("device*"))
    tables = HONEST | {"rounds": 10**6, "problem": {"kind": "softmax-regression"}}
    tables |= {"step": {"learning_rate": 0.1}, "audit": {"per_round": 1}}
    attack: dict[str, Any] = {"options": ["--attack", "zero"], "program": "comlad_device.byzantine"}

    def refusal(device: int, **options: Any) -> str:
        with devices(address, device, keys=byzantine, **options) as (process,):
            return process.communicate(timeout=PATIENCE_S)[1]

    with serving(tables, tmp_path, listen=address, keys=keys) as first:
        for name, value in WITHOUT_AVX.items():
            monkeypatch.setenv(name, value)
        with devices(address, None, keys=honest), devices(address, 4, keys=byzantine) as (other,):
            monkeypatch.undo()
            assert re.search(r"PERMISSION_DENIED.*audit.*device 3", refusal(3, **attack))
            _, errors = other.communicate(timeout=PATIENCE_S)
            assert re.search(r"PERMISSION_DENIED.*device 4.*device 3", errors)
            assert "revoked" in refusal(3)
            first.process.kill()
            first.end()
            closed = first.rounds_closed()
            with serving(tables, tmp_path, "--resume", listen=address, keys=keys) as second:
                assert "revoked" in refusal(4)
                wait_until(lambda: second.rounds_closed() > closed + 20, "further rounds")
                second.process.terminate()
                second.end()

    summary = json.loads((second.out / "summary.json").read_text())
    assert caught(summary) == [(3, "wrong"), (4, "key")]
    assert len(summary["audit"]["caught"]) == 2  # no honest device was accused
    assert sorted(read_rounds(second.out)[-1]["rejected"]) == ["3", "4"]


@pytest.mark.long
def test_comlad_run_continues_without_a_banned_process(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, ATTACKED)

    assert caught(run_summary(file, tmp_path / "out", "--per-process", 4)) == [(3, "wrong")]
