"""Both sides of each threshold in f that decides whether a run starts, warns or trusts reports."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import FLOAT64, accept, script_problem, tables
from support.summaries import session_summary

from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device_settings import Devices
from comlad.rounds.evaluation import MetricReport
from comlad_server.monitoring.advice.before import experiment_warnings
from comlad_server.setup.prepare import prepare
from comlad_server.training.round_phases import RoundClaims
from comlad_server.training.session import Session

OWN_DATA = script_problem()


def experiment(*assignments: str, **changes: Any) -> Experiment:
    """Seven devices with f = 2 and the median."""
    defaults = {
        "devices": {"count": 7, "tolerate": 2},
        "aggregator": {"kind": "median"},
        "coding": None,
        "compressor": FLOAT64,
        "attack": None,
    }
    return read_experiment(tables(*assignments, **defaults | changes))


def warnings_of(*assignments: str, **changes: Any) -> set[str]:
    return {notice.code for notice in experiment_warnings(experiment(*assignments, **changes))}


@pytest.mark.parametrize("key", ["tolerate", "byzantine"])
def test_attackers_must_be_a_minority(key: str) -> None:
    attack = {"kind": "sign-flip"}

    experiment(devices={"count": 5, key: 2}, attack=attack)
    with raises("invalid-value", f"devices.{key}"):
        experiment(devices={"count": 4, key: 2}, attack=attack)


def test_a_run_needs_enough_devices_for_its_aggregator() -> None:
    experiment("aggregator.kind=krum")  # 2f + 3 = 7
    with pytest.raises(ConfigError, match=r"n > 2f \+ 2"):
        experiment("aggregator.kind=krum", "devices.count=6")


def test_draco_needs_2f_plus_1_subsets_per_device() -> None:
    experiment(coding={"kind": "draco-cyclic", "load": 5}, aggregator=None)
    with pytest.raises(ConfigError, match="at most 1"):
        experiment(coding={"kind": "draco-cyclic", "load": 4}, aggregator=None)


# Progress needs 3f + 3 devices with Krum, and 5f + 3 with Bulyan. With 3f or fewer devices, no
# aggregator guarantees it.
@pytest.mark.parametrize(
    ("kind", "count", "warns"),
    [
        ("krum", 7, True),
        ("krum", 8, True),
        ("krum", 9, False),
        ("bulyan", 12, True),
        ("bulyan", 13, False),
        ("median", 6, False),
        ("median", 7, False),
    ],
)
def test_warns_if_the_honest_updates_are_too_few(kind: str, count: int, warns: bool) -> None:
    codes = warnings_of(f"aggregator.kind={kind}", f"devices.count={count}")

    assert codes == ({"silence-skips-rounds"} if warns else set())


@pytest.mark.parametrize(("drawn", "warns"), [(6, True), (7, False)])
def test_warns_unless_a_round_draws_more_than_3f(drawn: int, warns: bool) -> None:
    codes = warnings_of("devices.count=9", f"devices.per_round={drawn}")

    assert ("silence-skips-rounds" in codes) == warns


@pytest.mark.parametrize(("drawn", "warns"), [(4, True), (5, False)])
def test_warns_unless_a_round_draws_more_than_2f(drawn: int, warns: bool) -> None:
    assert ("undefended" in warnings_of(f"devices.per_round={drawn}")) == warns


@pytest.mark.parametrize(("count", "warns"), [(6, False), (7, True), (8, False)])
def test_warns_if_a_retirement_lowers_n_to_3f(count: int, warns: bool) -> None:
    codes = warnings_of(f"devices.count={count}", "devices.retired=[0]", problem=OWN_DATA)

    assert ("silence-skips-rounds" in codes) == warns


@pytest.mark.parametrize(("trim", "warns"), [(1, True), (2, False)])
def test_warns_if_fewer_than_f_values_are_trimmed(trim: int, warns: bool) -> None:
    assert bool(warnings_of(aggregator={"kind": "trimmed-mean", "trim": trim})) == warns


@pytest.mark.parametrize(("f", "warns"), [(0, False), (1, True)])
def test_the_mean_tolerates_no_attacker(f: int, warns: bool) -> None:
    assert ("undefended" in warnings_of("aggregator.kind=mean", f"devices.tolerate={f}")) == warns


def test_warns_of_a_single_silent_attacker_but_not_of_none() -> None:
    krum = ("aggregator.kind=krum", "devices.count=5")

    assert warnings_of(*krum, "devices.tolerate=1") == {"silence-skips-rounds"}
    assert not warnings_of(*krum, "devices.tolerate=0")


# Five of N devices include both attackers with probability 20 / (N × (N − 1)). That falls below
# one in 1,000,000 at N = 4,473.
@pytest.mark.parametrize(("count", "f"), [(4472, 2), (4473, 1)])
def test_a_round_expects_fewer_attackers_only_if_more_are_rare(count: int, f: int) -> None:
    assert Devices(count=count, tolerate=2, per_round=5).tolerated_per_round == f


# Each of f false counts gets a share of 1/(3f + 1). The other 9 − f devices have 30 samples each,
# so the limit is 30 × (9 − f) / (2f + 1).
@pytest.mark.parametrize(("f", "weight"), [(0, 10**6), (1, 80), (2, 42)])
def test_the_default_cap_keeps_f_devices_below_a_third(f: int, weight: int) -> None:
    weighted = experiment(
        "problem.weights=samples", devices={"count": 9, "tolerate": f}, problem=OWN_DATA
    )
    claims = dict.fromkeys(range(9), 30) | dict.fromkeys(range(max(f, 1)), 10**6)

    assert weighted.weighting(claims).weights[0] == weight


def reports_of(*losses: float, round: int = 0) -> Mapping[int, MetricReport]:
    return {device: MetricReport(round, {"loss": loss}) for device, loss in enumerate(losses)}


def close_round(session: Session, reports: Mapping[int, MetricReport]) -> None:
    opened = session.open_round()
    claims = RoundClaims(reports=reports)
    session.progress.record(session.close_round(opened, claims))


@pytest.mark.parametrize(("reporters", "is_trusted"), [(2, False), (3, True)])
def test_only_more_than_f_devices_show_that_metrics_exist(reporters: int, is_trusted: bool) -> None:
    session = Session(prepare(experiment(problem=OWN_DATA)))

    close_round(session, reports_of(*[1.0] * reporters))

    assert session.progress.has_reported_metrics == is_trusted


@pytest.mark.parametrize("is_final", [False, True], ids=["in a round", "after the last round"])
def test_site_metrics_lose_exactly_f_reports_at_each_end(is_final: bool) -> None:
    session = Session(prepare(experiment("evaluation.minimize=site_loss", problem=OWN_DATA)))
    reports = reports_of(0, 1, 2, 3, 7, 100, 1000)

    if is_final:
        session.progress.add_final_reports(reports)
    else:
        close_round(session, reports)

    assert session_summary(session)["best"]["value"] == pytest.approx(4)  # the mean of 2, 3 and 7


def test_a_round_trims_its_own_f_but_the_final_reports_trim_that_of_the_run() -> None:
    # Four drawn devices can outvote only one attacker, so the f of a round is 1.
    session = Session(prepare(experiment("devices.per_round=4", problem=OWN_DATA)))
    opened = session.open_round(candidates=range(4))
    claims = RoundClaims(reports=reports_of(0, 1, 3, 100))

    session.progress.record(session.close_round(opened, claims))
    assert session.totals.all_metrics["site_loss"] == pytest.approx(2)  # the mean of 1 and 3

    session.progress.add_final_reports(reports_of(0, 1, 2, 3, 7, 100, 1000, round=1))
    assert session.totals.all_metrics["site_loss"] == pytest.approx(4)  # the mean of 2, 3 and 7


@pytest.mark.parametrize(("senders", "is_untrained"), [(2, True), (3, False)])
def test_training_needs_more_than_f_nonzero_senders_in_the_whole_run(
    senders: int, is_untrained: bool
) -> None:
    session = Session(prepare(experiment("aggregator.kind=mean", f"rounds={senders}")))

    for sender in range(senders):  # each round has one new sender
        opened = session.open_round()
        for device in range(7):
            update = np.full_like(session.state.model, device == sender)
            accept(opened.replies, device, update.tobytes(), b"")
        session.progress.record(session.close_round(opened))

    assert (session_summary(session)["verdict"]["kind"] == "untrained") == is_untrained
