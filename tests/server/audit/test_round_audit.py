"""The audits of one round, and their evidence."""

import json
from dataclasses import replace
from typing import Any, cast

import numpy as np
import pytest
from support.audit_samples import ScriptedAudits, perform

from comlad_server.audit.evidence import Case, SentReply
from comlad_server.coordinator import inputs
from comlad_server.training.hooks import Compute


def failing(*devices: int) -> ScriptedAudits:
    server = ScriptedAudits()
    server.verifier.failures.update(dict.fromkeys(devices, 99))
    return server


def test_each_audit_continues_with_the_scale_of_the_previous_one() -> None:
    server = failing(4)

    audit = server.audit(0, sampled=[1, 4])
    perform(audit.extra_audit(2))

    assert server.verifier.calls == [(1, 0), (4, 1), (2, 2)]
    assert (audit.scale, audit.failed, audit.unaudited) == (3, [4], {0, 3, 5, 6})


def test_a_round_without_audits_has_no_work_and_no_failure() -> None:
    audit = failing(4).audit(0, sampled=[])

    assert [*audit.verification_work(), *audit.follow_up_work()] == []
    assert not audit.has_only_failures


def test_follows_up_on_similar_replies_until_one_passes() -> None:
    audit = failing(0, 2, 3, 4).audit(0, sampled=[3, 6])

    perform(audit.follow_up_work())

    # Their distances differ from that of device 3 by 5, 7 and 8. Device 0 would be next.
    assert list(audit.verdicts) == [3, 6, 2, 4, 1]
    assert audit.failed == [3, 2, 4]


def test_only_a_wrong_update_in_the_model_ends_an_investigation() -> None:
    server = failing(1, 2)
    audit = server.audit(5, sampled=[1], rejected=[1, 3])
    perform(audit.earlier_audit(4, check=lambda: None))
    assert not audit.has_found_wrong_update
    assert audit.unaudited == {0, 2, 4, 5, 6}

    (work,) = audit.earlier_audit(4, check=lambda: 0)
    perform([work])

    assert cast("Compute", work).is_long  # it may repeat the check three times
    assert audit.first_wrong_round == {4: 0}
    assert audit.has_found_wrong_update
    assert server.audit(6, sampled=[2]).has_found_wrong_update


@pytest.mark.parametrize(("correct", "failed_witnesses"), [(2, set()), (None, {1, 2, 3, 4, 5, 6})])
def test_witnesses_count_only_if_all_of_them_fail(
    correct: int | None, failed_witnesses: set[int]
) -> None:
    server = failing(*(device for device in range(7) if device != correct))
    audit = server.audit(0, sampled=[0])
    assert audit.has_only_failures

    audit.verify_witnesses(cast("Any", server.verifier))

    assert (audit.failed, audit.failed_witnesses) == ([0], failed_witnesses)
    assert server.verifier.calls[-1][0] == (correct or 6)


def test_one_correct_reply_shows_that_the_server_works() -> None:
    assert not failing(0).audit(0, sampled=[0, 1]).has_only_failures


def test_the_reply_of_a_banned_device_is_not_audited_again() -> None:
    server = ScriptedAudits()
    server.coordinator.handle(inputs.Banned(3, "caught", first_round=0))

    assert server.audit(0, sampled=[0]).witnesses == [1, 2, 4, 5, 6]


@pytest.mark.parametrize(("indices", "steps"), [(b"", None), (b"\x01\x02", [range(3)])])
def test_a_saved_case_has_all_inputs_of_its_reply(indices: bytes, steps: Any) -> None:
    server = ScriptedAudits()
    coding = server.method.coding
    planned = server.audit(5, sampled=[]).replies.case_of(4).assignment
    original = replace(planned, model=np.arange(6.0), discarded=2, full_round=True, steps=steps)
    sent = SentReply(b"values", indices)

    values, arrays = Case(4, original, sent).split(coding)
    case = Case.join(4, json.loads(json.dumps(values)), arrays)

    assert (case.device, case.sent) == (4, sent)
    assert [type(part) for part in case.sent] == [bytes, bytes]
    assert ("sent/indices" in arrays) == bool(indices)
    restored = case.assignment
    for field in ("round", "plan_id", "model", "tasks", "discarded", "full_round"):
        assert np.array_equal(getattr(restored, field), getattr(original, field))
    assert restored.steps == steps
    assert restored.task_subsets(coding).tolist() == [[4]]
    assert restored.mask_key(0) == original.mask_key(0)
