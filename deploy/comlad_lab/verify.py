"""`comlad verify`: check the record of an audited run, and recompute its findings."""

import json
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from hashlib import file_digest, sha256
from pathlib import Path
from random import SystemRandom

import numpy as np
from threadpoolctl import threadpool_limits

from comlad.audit import (
    Auditor,
    Case,
    KeptReplies,
    Reassignment,
    Rollback,
    Verifier,
    false_alarm_risk,
    has_negligible_tolerance,
    rounds_alike,
)
from comlad.config import error_context, require
from comlad.errors import ComladError, ConfigError, ErrorCode, MessageError
from comlad.experiment import Prepared, prepare, read_experiment, read_start, reassigns_subsets
from comlad.rounds import (
    Arithmetic,
    RoundPlan,
    ServerState,
    array_digest,
    describe_build,
    plan_round,
)
from comlad.runs import Participation, RunReader, metrics_to_json, model_sha256, printable, reading
from comlad.session import RecordedArrivals, Session, Simulation
from comlad_server.audit_files import (
    AUDITS,
    chained,
    read_case,
    read_findings,
    read_replies,
    unchained,
)

History = Sequence[Participation]  # one entry per recorded round


class VerificationError(ComladError):
    """A file of a run was modified, or its evidence does not support the record."""

    code: ErrorCode = "mismatch"


def verify(directory: Path, rounds: int = 0) -> Iterator[str]:
    """Verify a finished audited run, and yield one line per passed check.

    With `rounds`, also replay the run and recompute all updates of that many random rounds.
    Raises VerificationError at the first failed check.
    """
    require(rounds >= 0, "--rounds", rounds, "must be at least 0")
    chain = _check_chain(directory / "rounds.jsonl")
    run = RunReader(directory)
    participation = [record.participation for record in run.read()]
    summary = run.ended()
    with reading(directory / "summary.json"):
        same = {
            "rounds.jsonl": _has_totals(run),
            "experiment.toml": summary["experiment"] == json.loads(json.dumps(run.experiment)),
            "model.npy": summary["model_sha256"] == model_sha256(read_start(str(directory))),
        }
    for name, is_same in same.items():
        _require(is_same, f"{directory / name} does not agree with summary.json")
    yield f"record: {len(participation):,} rounds, unchanged; digest {_digest(directory, chain)}"
    with error_context(f"{directory / 'experiment.toml'}:"):
        prepared = prepare(read_experiment(run.experiment, directory.absolute()))
    with threadpool_limits(1):  # the number of BLAS threads affects floating-point rounding
        server = Arithmetic(build=summary["versions"]["build"])
        is_alike = rounds_alike(prepared.method, server, describe_build(), is_match=False)
        yield from _check_findings(directory, prepared, participation, is_alike)
        yield from _check_rollbacks(participation)
        if rounds:
            yield _check_rounds(run, prepared, participation, rounds, is_alike)


def _check_chain(file: Path) -> str:
    """Check the hash chain over the lines of rounds.jsonl, and return its last link."""
    link = b""
    with reading(file), file.open("rb") as lines:
        for round, line in enumerate(lines):
            if not round and b'"chain"' not in line and b'"audited"' not in line:
                message = f"the run in {file.parent} has no [audit], so there is nothing to verify"
                raise ConfigError(message, key="audit", code="missing")
            expected, link = chained(unchained(line)[0], link)
            _require(line == expected, f"{file}: the line of round {round} was changed")
    return link.decode()


def _has_totals(run: RunReader) -> bool:
    """Return True if the summary's findings, metrics and counts match the recorded rounds."""
    summary = run.ended()
    totals = run.totals
    if summary["rounds"] > totals.rounds:  # the run stopped before it could write its last line
        return bool(summary["audit"]["caught"] == totals.findings)
    load = summary["audit"]["subset_gradients"]["devices"] // max(totals.updates, 1)  # per update
    expected = metrics_to_json(totals.metrics) | {
        "rounds": totals.rounds,
        "accepted": sum(totals.replies["accepted"]),
        "audit": totals.audit_summary(load),
    }
    found = summary | {"loss": summary["loss"]["final"]}
    return all(found[key] == value for key, value in expected.items())


def _digest(directory: Path, chain: str) -> str:
    digest = sha256(chain.encode())
    names = "summary.json", "model.npy", "model.json", "model.safetensors"
    for pattern in (*names, f"{AUDITS}/*/finding.json"):
        for path in sorted(directory.glob(pattern)):
            with reading(path), path.open("rb") as file:
                digest.update(file_digest(file, "sha256").digest())
    return digest.hexdigest()


def _check_findings(
    directory: Path, prepared: Prepared, participation: History, is_alike: bool
) -> Iterator[str]:
    assert prepared.experiment.audit is not None
    heterogeneous = (prepared.experiment.audit.heterogeneous or ()) if is_alike else None
    verifier = Verifier(prepared.method, heterogeneous)
    written = read_findings(directory)
    can_confirm = is_alike or not false_alarm_risk(prepared.method)
    for round, audit in enumerate(each.audit for each in participation):
        assert audit is not None
        for finding in audit.findings:
            sentence = printable(finding.sentence)
            _require(finding in written, f"{directory} has no evidence that {sentence}")
            written.remove(finding)
            if finding.kind != "wrong":
                yield f"cannot be checked: {sentence}"
                continue
            case, scale = read_case(directory, finding)
            # After a restart, the record may contain a second attempt at the finding's round.
            if finding.round == round and finding.device in audit.audited:
                found = array_digest(case.assignment.model).hex(), case.sent.digest()
                sent = case.assignment.round
                recorded = _recorded_digests(participation[: round + 1], finding.device, sent)
                _require(found == recorded, f"the evidence differs from the record: {sentence}")
                is_planned = _is_planned(case, prepared, participation[:sent])
                _require(is_planned, f"the evidence has the wrong task: {sentence}")
            if not case.has_committed_states():  # the record lacks the state that the device sent
                yield f"cannot be checked: {sentence}"
            elif can_confirm and verifier.verify(case, scale).reason:
                yield f"confirmed: {sentence}"
            else:
                _require(not is_alike, f"not confirmed, because the update is correct: {sentence}")
                yield f"cannot be checked without the server's CPU type and builds: {sentence}"
    for finding in written:  # from rounds after the checkpoint at which the run ended
        sentence = printable(finding.sentence)
        _require(finding.round >= len(participation), f"not in the record: {sentence}")
        yield f"after the last recorded round: {sentence}"


def _check_rollbacks(participation: History) -> Iterator[str]:
    kept: list[int] = []
    for round, each in enumerate(participation):
        kept.append(round)
        if each.rollback is None or each.rollback.restored is None:
            continue
        first = each.rollback.restored
        sentence = each.rollback.sentence
        is_consistent = first in kept and len(kept) - kept.index(first) == each.rollback.discarded
        _require(is_consistent, f"the record contradicts that the server {sentence}")
        del kept[kept.index(first) :]
        yield f"recorded: {sentence}"


def _recorded_digests(participation: History, device: int, round: int) -> tuple[str, str] | None:
    """The digests of a round's model and of a device's reply, if that is its latest reply."""
    for number, each in reversed([*enumerate(participation)]):
        assert each.audit is not None
        if reply := each.audit.replies_sha256[device]:
            if each.arrived.get(device, number) == round and (sent := participation[round].audit):
                return sent.model_sha256, reply
            break
    return None


def _is_planned(case: Case, prepared: Prepared, earlier: History) -> bool:
    """Return True if the evidence has the task and mask that the seed and the record imply."""
    stated = case.assignment
    coding = prepared.experiment.coding
    sent = prepared.method.downlink.start(stated.model, {})

    def drawn(round: int) -> RoundPlan:
        return plan_round(prepared.method, ServerState(round, stated.model, sent=sent))

    plan = drawn(stated.round)
    if reassigns_subsets(prepared.experiment):
        reassignment = Reassignment(prepared.roster(), prepared.data.copies)
        for round, each in enumerate(earlier):
            reassignment.reassigned(drawn(round))
            reassignment.missed({*each.missing, *each.rejected, *each.excluded})
        plan = reassignment.reassigned(plan)
    own = plan.assignment_for([case.device])
    return (
        stated.plan_id == own.plan_id
        and stated.tasks[0] == own.tasks[0]
        and np.array_equal(stated.task_subsets(coding), own.task_subsets(coding))
        and stated.mask_key(0) == own.mask_key(0)
    )


def _check_rounds(
    run: RunReader, prepared: Prepared, participation: History, count: int, is_alike: bool
) -> str:
    """Replay the whole run, since each model depends on the previous one."""
    assert prepared.experiment.audit is not None
    if not prepared.experiment.audit.keep_replies:
        simulation = Simulation(prepared, participation=participation)
        hint = "; different hardware or external attacks require [audit] keep_replies = true"
        for each in participation:
            simulation.run_round()
            _compare(simulation.session, each, hint)
        session = simulation.session
        text = "replaying the experiment reproduces all models and accepted updates bit for bit"
    else:
        session = Session(prepared)
        if not is_alike and (risk := false_alarm_risk(prepared.method)):
            message = f"--rounds requires the server's CPU type and builds, because {risk}"
            raise ConfigError(message, key="--rounds", code="mismatch")
        is_unset = prepared.experiment.audit.heterogeneous is None
        if not is_alike or (is_unset and has_negligible_tolerance(prepared.method)):
            _auditor(session).heterogeneous.update(range(prepared.method.device_count))
        drawn = SystemRandom().sample(range(len(participation)), min(count, len(participation)))
        text = "the stored updates reproduce all models bit for bit; "
        replies, wrong = _replay_server(run.directory, session, participation, set(drawn))
        text += f"recomputed {replies:,} updates from {len(drawn):,} rounds: "
        text += f"{wrong} wrong, all from devices that audits caught" if wrong else "all correct"
    is_same = model_sha256(session.state.model) == run.ended()["model_sha256"]
    _require(is_same, "the replay ends with a different model")
    return f"rounds: {text}"


def _replay_server(
    directory: Path, session: Session, participation: History, drawn: Collection[int]
) -> tuple[int, int]:
    """Replay all rounds from stored updates; return the numbers of recomputed and wrong updates."""
    findings = [one for each in participation if each.audit for one in each.audit.findings]
    found = {one.device for one in findings if one.out or one.kind == "wrong"}
    auditor = _auditor(session)
    kept = KeptReplies(auditor)
    auditor.forced = ()
    replay = RecordedArrivals(participation)
    replies = 0
    wrong = 0
    for round, each in enumerate(participation):
        opened = session.open_round(replay.begin(round, session.roster).participants)
        opened.cohort.owing = set(each.pending)
        opened.cohort.recovered.update(each.recovered)
        opened.cohort.samples = each.samples
        opened.replay(each)
        for device, sent in read_replies(directory, round).items():
            with suppress(MessageError):  # rejected in the run, or modified, as its digest shows
                indices = sent.indices + sent.before + sent.after
                opened.replies.accept(device, sent.values, indices, each.steps.get(device, 0))
        reasons = kept.verify(is_drawn=round in drawn)
        session.close_round(opened)
        _compare(session, each, "; a file was modified, or this host rounds differently")
        auditor.add(each.audit.findings if each.audit else ())
        for device, reason in reasons.items():
            if reason and device not in found:
                missed = f"audits missed device {device} in round {round}: {reason}"
                raise VerificationError(missed, key=f"device {device}")
            replies = replies + 1
            wrong = wrong + bool(reason)
    return replies, wrong


def _auditor(session: Session) -> Auditor:
    return next(hook for hook in session.hooks if isinstance(hook, Auditor))


def _compare(session: Session, recorded: Participation, hint: str) -> None:
    audit = _auditor(session).audit
    assert recorded.audit is not None
    (model, replies) = audit.digests()
    where = f"round {audit.plan.round}"
    is_same = model == recorded.audit.model_sha256
    _require(is_same, f"{where}: the model differs from the record{hint}")
    for device in sorted(recorded.accepted(len(replies))):
        is_same = replies[device] == recorded.audit.replies_sha256[device]
        _require(is_same, f"{where}: the update of device {device} differs from the record{hint}")
    rollback = next((hook.last for hook in session.hooks if isinstance(hook, Rollback)), None)
    _require(rollback == recorded.rollback, f"{where}: the rollback differs from the record{hint}")


def _require(holds: bool, failure: str) -> None:
    if not holds:
        raise VerificationError(failure)
