"""comlad verify."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from scripts.marker_attack import marked
from support.expected_errors import raises
from support.parity import run_simulated
from support.samples import fresh_rng, small

from comlad.errors import ComladError
from comlad.experiment import read_experiment
from comlad.rounds import DeviceState, device_messages
from comlad_lab.cli import main
from comlad_lab.commands.verify import VerificationError, verify
from comlad_server.audit import AuditVerdict, Verifier
from comlad_server.audit._history import History
from comlad_server.audit._stateless_search import SettledReplies
from comlad_server.setup import prepare


def run(out: Path, *assignments: str, **changes: Any) -> Path:
    audit = {"per_round": 5, "closing": 0}
    run_simulated(small("devices.byzantine=[1]", *assignments, audit=audit, **changes), out)
    return out


def flip(file: Path, bit: int) -> None:
    data = bytearray(file.read_bytes())
    data[bit // 8] ^= 1 << bit % 8
    file.write_bytes(data)


@pytest.mark.parametrize(
    ("kind", "keeps"),
    [
        ("ef21", "false"),
        pytest.param("byz-vr-marina", "true", marks=pytest.mark.long),
        ("byz-vr-dm21", "true"),
    ],
)
def test_confirms_catches_and_rounds(tmp_path: Path, kind: str, keeps: str) -> None:
    settings = "attack.schedule.first=1", f"audit.keep_replies={keeps}", "compressor.index=seeded"

    _, caught, undone, rounds = verify(run(tmp_path, *settings, estimator={"kind": kind}), 6)

    assert caught.startswith("confirmed: device 1 was caught in round 1")
    assert undone.startswith("recorded: rolled back 2 rounds in round 2, to before round 1")
    assert ("1 wrong" in rounds) == (keeps == "true")


@pytest.mark.parametrize(
    "kind",
    [
        "plain",
        pytest.param("ef21", marks=pytest.mark.long),
        pytest.param("byz-vr-marina", marks=pytest.mark.long),
        "byz-vr-dm21",
    ],
)
def test_clears_a_device_that_was_falsely_accused(tmp_path: Path, kind: str) -> None:
    def accuse(_: object, case: Any, scale: float) -> AuditVerdict:
        return AuditVerdict(scale, "wrong" * (case.device == case.assignment.round == 2))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Verifier, "verify", accuse)
        patch.setattr(History, "reproduces", lambda *_: False)  # otherwise it is not banned
        run(tmp_path, "compressor.index=seeded", estimator={"kind": kind})

    with pytest.raises(VerificationError, match=r"not confirmed.*device 2"):
        list(verify(tmp_path))


@pytest.mark.parametrize("rounds", [10, pytest.param(1000, marks=pytest.mark.long)])
def test_finds_one_changed_bit_of_the_record(tmp_path: Path, rounds: int) -> None:
    file = run(tmp_path, "audit.per_round=1", rounds=rounds) / "rounds.jsonl"
    data = file.read_bytes()

    for bit in (0, 8 * len(data) - 1, *fresh_rng().integers(8 * len(data), size=50).tolist()):
        flip(file, bit)
        round = data[: bit // 8].count(b"\n")
        with pytest.raises(VerificationError, match=f"of round {round} was changed"):
            list(verify(tmp_path))
        flip(file, bit)


@pytest.mark.parametrize("name", ["model.npy", "audits/0-1/case.npz", "audits/replies/1.npz"])
def test_finds_one_changed_bit_of_another_file(tmp_path: Path, name: str) -> None:
    file = run(tmp_path, "audit.keep_replies=true") / name
    flip(file, 8 * (file.read_bytes().index(b"NUMPY") + 130))

    with pytest.raises(ComladError, match=name):
        list(verify(tmp_path, 1))


def test_names_a_device_that_audits_missed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(tmp_path)  # the next run must delete this run's evidence
    run(tmp_path, "audit.keep_replies=true", "audit.per_round=1e-9")

    with pytest.raises(SystemExit, match="1"):
        main(["verify", str(tmp_path), "--rounds", "1"])

    assert "missed device 1" in capsys.readouterr().err
    assert not (tmp_path / "audits/0-1").exists()


@pytest.mark.parametrize(
    ("name", "changes", "error"),
    [
        ("summary.json", {"loss": {"initial": 1.0, "final": 0.0}}, "summary.json"),
        ("summary.json", {"rounds": 2}, "summary.json"),
        ("audits/0-1/finding.json", {"subsets": [0, 0]}, "wrong task"),
        ("audits/0-1/finding.json", {"mask_key": "00" * 16}, "wrong task"),
    ],
)
def test_finds_a_changed_value(tmp_path: Path, name: str, changes: Any, error: str) -> None:
    file = run(tmp_path) / name
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))

    with pytest.raises(VerificationError, match=error):
        list(verify(tmp_path))


def test_finds_evidence_that_is_not_in_the_record(tmp_path: Path) -> None:
    before = next(verify(run(tmp_path)))
    (folder := tmp_path / "audits/0-2").mkdir()
    finding = {"device": 2, "round": 0, "kind": "wrong", "reason": "made up", "out": True}
    (folder / "finding.json").write_text(json.dumps(finding))

    lines = verify(tmp_path)

    assert next(lines) != before  # the digest
    with pytest.raises(VerificationError, match="not in the record: device 2"):
        list(lines)


@pytest.mark.long
@pytest.mark.parametrize("factor", [1 + 1e-15, -1000])
def test_tells_a_false_state_from_a_rounded_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, factor: float
) -> None:
    def messages(group: Any, assignment: Any, before: Any) -> Any:
        payloads, after = device_messages(group, assignment, before)
        state = {**after[2].estimator, "momentum": factor * after[2].estimator["momentum"]}
        return payloads, {**after, 2: DeviceState(state, {})}

    monkeypatch.setattr("comlad_lab.engines.inprocess._simulated_devices.device_messages", messages)
    settings = "devices.byzantine=0", "audit.keep_replies=true", "audit.per_round=1e-9"
    run(tmp_path, *settings, "audit.lookback=1e9", estimator={"kind": "byz-dm21"})

    if factor > 0:
        # All 5 devices send an update in each round.
        assert "15 updates from 3 rounds: all correct" in list(verify(tmp_path, 3))[-1]
    else:
        with pytest.raises(VerificationError, match=r"device 2 in round 1: .* forged"):
            list(verify(tmp_path, 3))


@pytest.mark.torch
def test_follows_the_state_of_an_optimizer(tmp_path: Path) -> None:
    local = {"optimizer": {"kind": "adamw", "learning_rate": 0.01}, "steps": 2}
    run(
        tmp_path,
        "audit.keep_replies=true",
        local=local,
        preset="robust-fine-tuning",
        step=None,
        estimator=None,
        compressor=None,
        coding=None,
    )

    # Device 1 is banned after its first update, and the rollback adds 2 rounds to the planned 3.
    # The 4 honest devices send the other 4 × 5 updates.
    assert "21 updates from 5 rounds: 1 wrong" in list(verify(tmp_path, 5))[-1]


@pytest.mark.long
@pytest.mark.parametrize("megabytes", [0, 1])
def test_confirms_several_rollbacks(tmp_path: Path, megabytes: int) -> None:
    settings = "devices.byzantine=[1, 3]", "attack.schedule.turns=4", "rounds=5"

    lines = [*verify(run(tmp_path, *settings, f"audit.history_mb={megabytes}"), 1)]

    assert sum(line.startswith("recorded: rolled back") for line in lines) == 2


@pytest.mark.long
@pytest.mark.parametrize("keeps", [True, False])
def test_finds_a_rollback_that_left_a_wrong_update(tmp_path: Path, keeps: bool) -> None:
    tables = marked(4, 11)
    tables["audit"]["keep_replies"] = keeps
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SettledReplies, "is_correct", lambda *_: True)  # overlooks round 4
        run_simulated(prepare(read_experiment(tables)), tmp_path)

    # Round 11 is audited, and the rollback takes place in the next round.
    with pytest.raises(VerificationError, match="round 12: the rollback differs"):
        list(verify(tmp_path, 1))


def test_refuses_a_run_without_audits(tmp_path: Path) -> None:
    run_simulated(small(), tmp_path)

    with raises("missing", "audit"):
        list(verify(tmp_path))


def test_confirms_a_run_with_a_compressed_downlink(tmp_path: Path) -> None:
    compressor = [{"kind": "round-robin", "keep": 0.5}, {"kind": "chunk-quantization"}]
    parts = {"compressor": compressor, "estimator": {"kind": "ef14"}, "downlink": {"bits": 1}}

    _, caught, _, _ = verify(run(tmp_path, "attack.schedule.first=1", **parts), 3)

    assert caught.startswith("confirmed: device 1 was caught in round 1")


@pytest.mark.torch
def test_confirms_nothing_that_different_hardware_could_explain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    local = {"optimizer": {"kind": "adamw", "learning_rate": 0.01}, "steps": 2}
    run(tmp_path, "audit.keep_replies=true", local=local)
    monkeypatch.setattr("comlad_lab.commands.verify.describe_build", lambda: "a different build")

    _, finding, *_ = verify(tmp_path)

    assert finding.startswith("cannot be checked without the server's CPU type")
    with raises("mismatch", "--rounds"):
        list(verify(tmp_path, 5))


@pytest.mark.long
@pytest.mark.parametrize(("keys", "is_exact"), [((), False), (["audit.heterogeneous=[]"], True)])
def test_recomputes_rounds_with_the_tolerance_of_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys: Any, is_exact: bool
) -> None:
    run(tmp_path, "audit.keep_replies=true", *keys)
    tolerant = []
    compare = Verifier._compare_with_tolerance

    def record(*arguments: Any, **keywords: Any) -> AuditVerdict:
        tolerant.append(arguments)
        return compare(*arguments, **keywords)

    monkeypatch.setattr(Verifier, "_compare_with_tolerance", record)

    list(verify(tmp_path, 5))

    assert (not tolerant) == is_exact


def test_does_not_start_a_filter_that_only_the_runs_files_name(tmp_path: Path) -> None:
    attack = {"kind": "filter", "command": [sys.executable]}
    run(tmp_path, "rounds=1", "attack.schedule.first=1", attack=attack)  # ends before the attack

    with raises("conflict", "--rounds"):
        list(verify(tmp_path, 1))
