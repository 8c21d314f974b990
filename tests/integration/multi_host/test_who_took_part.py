"""The results name each device's address, version and role, and two processes with one key."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.clients import attacker_options
from support.cluster import PATIENCE_S, SMALL, devices, serving, wait_until, write_experiment_file
from support.loopback import LoopbackServer, loopback_server, run_on_loopback
from support.notices import codes, only_notice
from support.parity import run_simulated
from support.scripts.stranger import Stranger
from support.systems import needs_linux

from comlad import __version__
from comlad.errors import Notice
from comlad.experiment.toml_tables import read_experiment
from comlad.wire.program_claim import ProgramClaim
from comlad_cli.commands.report import report
from comlad_device.client.client import Client
from comlad_device.client.options import ClientOptions
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.records.events.training import WarningIssued
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

ATTACKED = SMALL | {"devices": {"count": 5, "byzantine": [0]}, "attack": {"kind": "sign-flip"}}
ENDLESS = SMALL | {"rounds": 10**6, "devices": {"count": 1}}


def report_of(out: Path) -> str:
    report(out, None, replay=False, as_json=False)
    return (out / "report.txt").read_text("utf-8")


def joined(devices: list[int], role: str, version: str = __version__) -> dict[str, Any]:
    return {"devices": devices, "addresses": ["127.0.0.1"], "versions": [version], "roles": [role]}


def test_an_ordinary_local_run_is_recorded_quietly(tmp_path: Path) -> None:
    summary = run_on_loopback(prepare(read_experiment(ATTACKED)), tmp_path)

    assert summary["joined"] == [joined([0], "byzantine"), joined([1, 2, 3, 4], "honest")]
    text = report_of(tmp_path)
    assert "joined" not in text
    assert "* configured as Byzantine\n" in text


def test_false_claims_cause_warnings_but_do_not_change_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def opposite(_: str, role: str, _attack: str) -> ProgramClaim:
        return ProgramClaim("0.0.9", "honest" if role == "byzantine" else "byzantine")

    monkeypatch.setattr("comlad_device.client.stream.ProgramClaim", opposite)
    prepared = prepare(read_experiment(ATTACKED))

    summary = run_on_loopback(prepared, tmp_path / "out")

    simulated = run_simulated(prepared, tmp_path / "simulated")
    assert summary["model_sha256"] == simulated["model_sha256"]
    assert summary["site_table"] == simulated["site_table"]
    assert codes(summary) == ["roles-differ", "comlad-versions-differ", *codes(simulated)]
    text = report_of(tmp_path / "out")
    assert only_notice(summary, "roles-differ").text in text
    assert "* configured as Byzantine\n" in text
    assert "  1-4  from 127.0.0.1; version 0.0.9; role byzantine\n" in text


def logged_attack_warnings(server: LoopbackServer) -> list[Notice]:
    notices = [event.notice for event in server.events if isinstance(event, WarningIssued)]
    return [notice for notice in notices if notice.code == "attack-differs"]


def finish_with(server: LoopbackServer, attacker: ClientOptions) -> dict[str, Any]:
    """Run `ATTACKED` to its end with this process as its attacker."""
    with server.devices([1, 2, 3, 4]):
        server.run(Client(replace(attacker, server=server.address))).result(PATIENCE_S)
        return server.finish()


def test_a_different_attack_is_named_and_the_advice_gives_the_right_model(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, ATTACKED)
    mistaken = attacker_options("--attack=sign-flip", "--set=factor=-10")

    with loopback_server(ATTACKED, tmp_path / "wrong") as server:
        wrong = finish_with(server, mistaken)
    with loopback_server(ATTACKED, tmp_path / "fixed") as fixed_server:
        fixed = finish_with(fixed_server, attacker_options(f"--experiment={file}"))

    warning = only_notice(wrong, "attack-differs")
    assert warning.text.startswith("device 0 stated attack.factor = -10 (experiment: -2); ")
    assert logged_attack_warnings(server) == [warning]
    assert warning.text in report_of(server.out)
    assert wrong["joined"][0]["attack_mismatches"] == [
        {"setting": "attack.factor", "device": "-10", "server": "-2"}
    ]
    simulated = run_simulated(prepare(read_experiment(ATTACKED)), tmp_path / "simulated")
    assert codes(fixed) == codes(simulated)
    assert fixed["model_sha256"] == simulated["model_sha256"] != wrong["model_sha256"]


@needs_linux("TCP counters")
def test_a_stated_attack_changes_neither_the_model_nor_the_message_bytes(tmp_path: Path) -> None:
    attacker = attacker_options("--attack=sign-flip")
    false_claim = '{"attack.kind": "zero"}' + " " * 10_000

    with loopback_server(ATTACKED, tmp_path / "silent") as server:
        silent = finish_with(server, replace(attacker, attack_claim=""))
    with loopback_server(ATTACKED, tmp_path / "lying") as server:
        lying = finish_with(server, replace(attacker, attack_claim=false_claim))

    assert codes(lying) == ["attack-differs", *codes(silent)]
    assert lying["model_sha256"] == silent["model_sha256"]
    before, after = (run["traffic"]["purposes"] for run in (silent, lying))
    assert after["rounds"]["bytes"]["up"]["message"] == before["rounds"]["bytes"]["up"]["message"]
    # The claim is setup traffic. The framing of the rest varies by far less than 1,000 bytes.
    added = after["setup"]["bytes"]["up"]["tcp"] - before["setup"]["bytes"]["up"]["tcp"]
    assert added == pytest.approx(len(false_claim), abs=1000)


@pytest.mark.parametrize(("before", "after"), [("zero", "sign-flip"), ("sign-flip", "zero")])
def test_an_attacker_that_keeps_running_states_its_edited_attack(
    tmp_path: Path, before: str, after: str
) -> None:
    file = write_experiment_file(tmp_path, ATTACKED | {"attack": {"kind": before}})
    attacker = attacker_options(f"--experiment={file}", "--keep-running")
    write_experiment_file(tmp_path, ATTACKED | {"attack": {"kind": after}})

    with loopback_server(ATTACKED, tmp_path) as server:
        summary = finish_with(server, attacker)

    assert ("attack-differs" in codes(summary)) == (after != "sign-flip")
    assert len(logged_attack_warnings(server)) == (after != "sign-flip")


def test_a_device_that_states_nothing_is_unknown(tmp_path: Path) -> None:
    with loopback_server(ATTACKED, tmp_path) as server, Stranger(server.address, [0, 1]):
        summary = server.stop()

    assert summary["joined"] == [joined([0, 1], "unknown", "unknown")]
    assert not {"roles-differ", "comlad-versions-differ"} & {*codes(summary)}


def test_a_new_run_forgets_the_devices_of_the_run_that_it_overwrites(tmp_path: Path) -> None:
    run_on_loopback(prepare(read_experiment(SMALL)), tmp_path / "out")

    with loopback_server(SMALL, tmp_path, overwrite=True) as server:
        summary = server.stop()

    assert "joined" not in summary


@pytest.mark.long
@pytest.mark.parametrize("checkpoint_every", [0, 1])
def test_the_records_survive_sigkill(tmp_path: Path, checkpoint_every: int) -> None:
    every = f"--checkpoint-every={checkpoint_every}"
    with serving(ENDLESS, tmp_path, every) as server, devices(server.address, 0):
        wait_until(lambda: server.rounds_closed() > 5, "a few rounds")
        server.process.kill()
        server.end()

    with loopback_server(ENDLESS, tmp_path, resume=True) as resumed:
        summary = resumed.stop()

    assert summary["joined"] == [joined([0], "honest")]


def test_two_processes_with_one_key_are_named(tmp_path: Path, keys: Path) -> None:
    tables = ENDLESS | {"estimator": {"kind": "byz-dm21"}}  # the server cannot restore its state
    with loopback_server(tables, tmp_path, keys=keys) as server:
        older = server.connect([0])
        server.wait_for_rounds(2)
        with server.devices([0]):
            with pytest.raises(ServerRefusedError, match="two processes run device 0") as refusal:
                older.result(PATIENCE_S)
            server.wait_for_rounds(2)
            summary = server.stop()

    addresses = re.findall(r"127\.0\.0\.1:\d+", str(refusal.value))
    assert len(set(addresses)) == 2
    assert summary["joined"][0]["duplicates"] == addresses
    warning = only_notice(summary, "duplicate-processes").text
    assert " and ".join(addresses) in warning
    assert warning in [
        event.notice.text for event in server.events if isinstance(event, WarningIssued)
    ]
    assert "in one process" in only_notice(summary, "run-has-lost-state").text


@pytest.mark.long
def test_processes_that_keep_running_do_not_take_turns(tmp_path: Path, keys: Path) -> None:
    with (
        serving(ENDLESS, tmp_path, "--log-format=json", keys=keys) as server,
        devices(server.address, 0, 0, keys=keys, options=["--keep-running"]),
    ):
        # Each attempt joins twice, so this takes several attempts.
        wait_until(lambda: len(server.logged("stranger")) >= 3, "several refusals")

        assert len(server.logged("replaced")) == 1
        assert len(server.logged("warning", code="duplicate-processes")) == 1
