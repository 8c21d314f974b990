"""`comlad verify`: check the record of an audited run, and repeat its catches and some rounds."""

import json
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from hashlib import file_digest, sha256
from pathlib import Path
from random import SystemRandom

import numpy as np
from threadpoolctl import threadpool_limits

from comlad.audit import AuditedReplies, Case, KeptReplies, RoundAudit, Verifier
from comlad.config import error_context, require
from comlad.engine import ServerState, array_digest, plan_round
from comlad.errors import ComladError, ConfigError, MessageError
from comlad.experiment import Prepared, prepare, read_experiment, read_start
from comlad.runs import Participation, RunReader, metrics_to_json, model_sha256, printable, reading
from comlad.session import Session, Simulation
from comlad_server.audit_files import (
    AUDITS,
    chained,
    read_case,
    read_findings,
    read_replies,
    unchained,
)

__all__ = ["VerificationError", "verify"]


class VerificationError(ComladError):
    """A file of a run was changed, or does not show what the run has recorded."""


def verify(directory: Path, rounds: int = 0) -> Iterator[str]:
    """Verify an audited run that has ended; yields a line for each check that holds.

    Args:
        directory: The run's.
        rounds: The number of random rounds whose replies are all computed again.

    Raises:
        ConfigError: The directory has no such run, or a file cannot be read.
        VerificationError: A check has failed.
    """
    require(rounds >= 0, "--rounds", rounds, "must be at least 0")
    chain, run = _check_chain(directory / "rounds.jsonl"), RunReader(directory)
    participation = [record.participation for record in run.read()]
    summary = run.ended()
    with reading(directory / "summary.json"):
        same = {
            "rounds.jsonl": _has_totals(run),
            "experiment.toml": summary["experiment"] == json.loads(json.dumps(run.experiment)),
            "model.npy": summary["model_sha256"] == model_sha256(read_start(str(directory))),
        }
    for name, is_same in same.items():
        _require(is_same, f"{directory / name}: does not agree with summary.json")
    yield f"record: {len(participation):,} rounds, unchanged; digest {_digest(directory, chain)}"
    with error_context(f"{directory / 'experiment.toml'}:"):
        prepared = prepare(read_experiment(run.experiment, directory.absolute()))
    with threadpool_limits(1):  # the number of BLAS threads changes the last bits
        yield from _check_findings(directory, prepared, participation)
        if rounds:
            yield _check_rounds(directory, prepared, participation, rounds, summary["model_sha256"])


def _check_chain(file: Path) -> str:
    """Check the digest at the end of each line; returns the last one."""
    link = b""
    with reading(file), file.open("rb") as lines:
        for round, line in enumerate(lines):
            if not round and b'"chain"' not in line and b'"audited"' not in line:
                raise ConfigError(f"{file.parent}: must be a run with [audit]")
            right, link = chained(unchained(line)[0], link)
            _require(line == right, f"{file}: the line of round {round} was changed")
    return link.decode()


def _has_totals(run: RunReader) -> bool:
    """Check the findings, metrics and counts of the summary against the sums of the rounds."""
    summary, totals = run.ended(), run.totals
    if summary["rounds"] > totals.rounds:  # it was stopped, and could not write its last line
        return bool(summary["audit"]["caught"] == totals.findings)
    expected = metrics_to_json(totals.metrics) | {
        "rounds": totals.rounds,
        "accepted": sum(totals.replies["accepted"]),
        "audit": {
            "replies": totals.audited,
            "state_bytes": totals.state_bytes,
            "caught": totals.findings,
        },
    }
    found = summary | {"loss": summary["loss"]["final"]}
    return all(found[key] == value for key, value in expected.items())


def _digest(directory: Path, chain: str) -> str:
    """One SHA-256 of the record, the summary with the experiment, the model and the evidence."""
    digest = sha256(chain.encode())
    names = "summary.json", "model.npy", "model.json", "model.safetensors"
    for pattern in (*names, f"{AUDITS}/*/finding.json"):
        for path in sorted(directory.glob(pattern)):
            with reading(path), path.open("rb") as file:
                digest.update(file_digest(file, "sha256").digest())
    return digest.hexdigest()


def _check_findings(
    directory: Path, prepared: Prepared, participation: Sequence[Participation]
) -> Iterator[str]:
    verifier, written = Verifier(prepared), read_findings(directory)
    for round, audit in enumerate(each.audit for each in participation):
        assert audit is not None
        for finding in audit.findings:
            sentence = printable(finding.sentence)
            _require(finding in written, f"{directory}: has no evidence that {sentence}")
            written.remove(finding)
            if finding.kind != "wrong":
                yield f"the server's word only: {sentence}"
                continue
            case, scale = read_case(directory, finding)
            # After a restart, the record may have another run of the finding's round.
            if finding.round == round and finding.device in audit.audited:
                found = array_digest(case.assignment.model).hex(), case.sent.digest()
                recorded = audit.model_sha256, audit.replies_sha256[finding.device]
                _require(found == recorded, f"not the recorded model and reply: {sentence}")
                out = participation[round - 1].excluded if round else ()
                _require(_is_planned(case, prepared, out), f"not the planned task: {sentence}")
            if not case.has_committed_states():  # the record does not have what it sent
                yield f"the server's word only: {sentence}"
                continue
            is_wrong = bool(verifier.verify(case, scale).reason)
            _require(is_wrong, f"not confirmed, since the reply is right here: {sentence}")
            yield f"confirmed: {sentence}"
    for finding in written:  # of a round after the checkpoint with which the run has ended
        sentence = printable(finding.sentence)
        _require(finding.round >= len(participation), f"not in the record: {sentence}")
        yield f"after the last recorded round: {sentence}"


def _is_planned(case: Case, prepared: Prepared, out: Collection[int]) -> bool:
    """Check that the evidence has the task and the mask that follow from the seed."""
    stated, coding = case.assignment, prepared.experiment.coding
    plan = plan_round(prepared, ServerState(stated.round, stated.model), out=out)
    own = plan.assignment_for([case.device])
    return (
        stated.tasks[0] == own.tasks[0]
        and np.array_equal(stated.task_subsets(coding), own.task_subsets(coding))
        and stated.mask_key(0) == own.mask_key(0)
    )


def _check_rounds(
    directory: Path,
    prepared: Prepared,
    participation: Sequence[Participation],
    count: int,
    model: str,
) -> str:
    """Repeat the run; all of it, since each model follows from the one before."""
    assert prepared.experiment.audit is not None
    if not prepared.experiment.audit.keep_replies:
        simulation = Simulation(prepared, participation=participation)
        hint = "; unlike hosts and unknown attacks repeat only with [audit] keep_replies = true"
        for each in participation:
            _compare(simulation.run_round().audit, each, hint)
        session = simulation.session
        text = "all models and accepted replies repeat bit for bit, with the experiment's attack"
    else:
        session = Session(prepared)
        drawn = SystemRandom().sample(range(len(participation)), min(count, len(participation)))
        text = "all models follow from the kept replies, bit for bit; "
        replies, wrong = _repeat_server(directory, prepared, session, participation, set(drawn))
        text += f"{replies:,} replies of {len(drawn):,} rounds computed again: "
        text += f"{wrong} wrong, all of devices that audits found" if wrong else "all right"
    _require(model_sha256(session.state.model) == model, "the last round gives another model")
    return f"rounds: {text}"


def _repeat_server(
    directory: Path,
    prepared: Prepared,
    session: Session,
    participation: Sequence[Participation],
    drawn: Collection[int],
) -> tuple[int, int]:
    """Close all rounds with their kept replies; returns how many were audited, and were wrong."""
    findings = [one for each in participation if each.audit for one in each.audit.findings]
    found = {one.device for one in findings if one.out or one.kind == "wrong"}
    assert session.auditor is not None
    kept = KeptReplies(prepared, session.auditor)
    replies = wrong = 0
    for round, each in enumerate(participation):
        opened = session.open_round(each.participants)
        opened.recovered.update(each.recovered)
        opened.reject_as(each)
        opened.samples = each.samples
        for device, sent in read_replies(directory, round).items():
            with suppress(MessageError):  # it was rejected; or was changed, as its digest will show
                opened.replies.accept(device, sent.values, sent.indices + sent.before + sent.after)
        assert isinstance(opened.replies, AuditedReplies)
        reasons = kept.verify(opened.replies, is_drawn=round in drawn)
        audit = session.close_round(opened, audited=()).audit
        _compare(audit, each, "; a file was changed, or this host is unlike the server")
        for device, reason in reasons.items():
            missed = f"audits have missed device {device} in round {round}: {reason}"
            _require(not reason or device in found, missed)
            replies, wrong = replies + 1, wrong + bool(reason)
    return replies, wrong


def _compare(audit: RoundAudit | None, recorded: Participation, hint: str) -> None:
    """Check the digests of a repeated round."""
    assert audit is not None
    assert recorded.audit is not None
    (model, replies), where = audit.digests(), f"round {audit.plan.round}"
    _require(model == recorded.audit.model_sha256, f"{where}: not the recorded model{hint}")
    for device in sorted(recorded.accepted(len(replies))):
        is_same = replies[device] == recorded.audit.replies_sha256[device]
        _require(is_same, f"{where}: not the recorded reply of device {device}{hint}")


def _require(holds: bool, failure: str) -> None:
    if not holds:
        raise VerificationError(failure)
