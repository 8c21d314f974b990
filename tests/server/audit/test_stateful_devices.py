"""Audits refuse device state with one error, and its advice gives a method that trains."""

import re
from typing import Any

import pytest
from support.expected_errors import raises
from support.overrides import with_assignments
from support.samples import STATELESS_ESTIMATORS, small, with_estimator

import comlad
from comlad.algorithms.estimators import ESTIMATORS
from comlad.experiment.compatibility import CONFLICTS
from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare

ATTACKED = {
    "rounds": 30,
    "devices": {"count": 7, "byzantine": 2},
    "problem": {"kind": "softmax-regression", "data": "digits"},
    "attack": {"kind": "sign-flip"},
    "evaluation": {"every": 30},
    "audit": {},
}
LOCAL = 'local={steps=5,optimizer={kind="sgd",learning_rate=0.1,momentum=0.5}}'
TOP_K = 'estimator.kind=ef21 compressor={kind="top-k",keep=0.1} step.learning_rate=0.5'
VOTE = (
    'estimator={kind="momentum",biased=true} compressor.kind=scaled-sign '
    "aggregator.kind=majority-vote"
)


def follow(advice: str, tables: dict[str, Any]) -> dict[str, Any]:
    """Make the assignments that the advice contains, and remove the tables that it names."""
    removed = re.findall(r"\[(\w+)\]", advice)
    assignments = re.findall(r'[\w.]+ = (?:{.*?}|".*?"|true)', advice)
    kept = {name: table for name, table in tables.items() if name not in removed}
    if "devices.overlap" in advice:
        kept["devices"] = {key: value for key, value in kept["devices"].items() if key != "overlap"}
    return with_assignments(kept, assignments)


# The advice leads all settings of a group to the same method.
GROUPS = {
    "gradients": [
        "preset=byz-dm21",
        "preset=low-bandwidth",
        TOP_K,
        f"{TOP_K} aggregator.kind=mean-of-senders",
        f"{VOTE} step.learning_rate=0.002",
        f"{VOTE} preset=com-lad",
    ],
    "minibatches": ["preset=com-lad estimator.kind=momentum sampling.batch_size=8"],
    "local steps": [f"{TOP_K} local={{steps=5,learning_rate=0.1}} devices.overlap=true"],
    "local optimizer": [
        f"{LOCAL} {VOTE} preset=diloco",
        f"{LOCAL} {TOP_K}",
        f"{LOCAL} preset=low-bandwidth",
        f"{LOCAL} preset=fedavg",
        f"{LOCAL} preset=diloco",
        f"{LOCAL} preset=diloco preset.bits=2 local.optimizer.stateless=true",
        f"{LOCAL} preset=streaming-diloco",
        f"{LOCAL} preset=streaming-diloco devices.overlap=true",
        f"{LOCAL} preset=sparseloco",
        f"{LOCAL} preset=robust-fine-tuning",
    ],
}


def advised(settings: str) -> dict[str, Any]:
    """The tables after following the error's advice."""
    tables = with_assignments(ATTACKED, settings.split())
    with raises("conflict", "audit") as caught:
        read_experiment(tables)
    (rule,) = [rule for rule in CONFLICTS if str(rule) in str(caught.value)]
    return follow(rule.fix, tables)


@pytest.mark.parametrize("group", GROUPS)
def test_the_advice_of_the_error_gives_a_valid_experiment(group: str) -> None:
    first, *others = (read_experiment(advised(settings)) for settings in GROUPS[group])

    assert prepare(first).experiment.audit is not None
    assert all(other == first for other in others)


def test_the_advice_of_the_error_trains() -> None:
    summary = comlad.run(advised("preset=low-bandwidth"), progress=False).summary

    assert len(summary["audit"]["caught"]) == 2
    assert summary["accuracy"] > 0.88  # chance is 0.1


def test_the_advice_trains_a_problem_that_needs_its_own_learning_rate() -> None:
    rate = "step.learning_rate=1e-6"  # the preset's rate diverges on the paper's unscaled features
    regression = ATTACKED | {"problem": {"kind": "linear-regression"}}
    tables = with_assignments(regression, ["estimator.kind=momentum", rate, "rounds=5"])
    with raises("conflict", "audit") as caught:
        comlad.run(tables, progress=False)
    (rule,) = [rule for rule in CONFLICTS if str(rule) in str(caught.value)]

    tuned = with_assignments(follow(rule.fix, tables), [rate])
    summary = comlad.run(tuned, progress=False).summary

    assert "tune step.learning_rate" in rule.fix
    assert summary["loss"]["final"] < summary["loss"]["initial"]


@pytest.mark.parametrize("compressor", ['{kind="top-k",keep=0.1}', '{kind="scaled-sign"}'])
def test_the_error_about_a_biased_compressor_has_remedies_for_audits(compressor: str) -> None:
    tables = with_assignments(ATTACKED, [f"compressor={compressor}", "step.learning_rate=0.5"])

    with raises("conflict") as caught:
        comlad.run(tables, progress=False)

    assert '"ef21" (not with [audit]), or use an unbiased compressor' in str(caught.value)
    # An unbiased compressor gives a valid experiment, and so does accepting the bias.
    prepare(read_experiment(with_assignments(tables, ['compressor={kind="qsgd", levels=7}'])))
    small(f"compressor={compressor}", "estimator.biased=true", audit={})


@pytest.mark.parametrize("kind", sorted(ESTIMATORS.builtin.keys() - STATELESS_ESTIMATORS))
def test_refuses_every_estimator_with_device_state(kind: str) -> None:
    with raises("conflict", "audit"):
        small(audit={}, **with_estimator(kind))
