"""The states of a round's devices, compared with a table of the allowed transitions."""

from random import Random

from comlad_server.coordinator import Cohort, ReplyStatus
from comlad_server.coordinator._cohort import MutableCohort

IDLE, UNSENT, BUSY, SILENT, DECLINED, ACCEPTED, REJECTED, EXCLUDED = ReplyStatus
EXPECTED = (UNSENT, BUSY, SILENT, DECLINED)
# For each method, the states from which it moves a device, and the state to which it moves it.
TRANSITIONS = {
    "add": ((IDLE,), UNSENT),
    "send": ((UNSENT, SILENT), BUSY),
    "give_up": ((BUSY,), UNSENT),
    "arrive": ((BUSY,), SILENT),
    "decline": ((BUSY,), DECLINED),
    "excuse": ((UNSENT,), DECLINED),
    "accept": (EXPECTED, ACCEPTED),
    "reject": (EXPECTED, REJECTED),
    "exclude": (tuple(ReplyStatus), EXCLUDED),
}
DEVICES = range(6)


def apply(cohort: MutableCohort, method: str, device: int) -> None:
    if method == "reject":
        cohort.reject(device, "invalid", "not-finite" if device % 2 else "invalid-value")
    elif method == "exclude":
        cohort.exclude(device, "banned")
    elif method != "add" or cohort.status(device) is IDLE:
        getattr(cohort, method)([device])


def check_views(cohort: Cohort, statuses: list[ReplyStatus], drawn: set[int]) -> None:
    def having(*wanted: ReplyStatus) -> set[int]:
        return {device for device in DEVICES if statuses[device] in wanted}

    assert list(map(cohort.status, DEVICES)) == statuses
    assert cohort.devices == tuple(filter(cohort.is_drawn, DEVICES)) == tuple(sorted(drawn))
    assert cohort.missing == having(*EXPECTED)
    assert cohort.unanswered == having(UNSENT, BUSY, SILENT)
    assert cohort.accepted == having(ACCEPTED)
    assert cohort.excluded == having(EXCLUDED)
    assert cohort.rejected.keys() == having(REJECTED, EXCLUDED) & drawn
    assert cohort.all_replied([0, 1]) == having(*EXPECTED).isdisjoint([0, 1])
    assert cohort.any_replied([0, 1]) != having(ACCEPTED, REJECTED).isdisjoint([0, 1])


def test_moves_devices_only_along_the_allowed_transitions() -> None:
    rng = Random(0)
    for _ in range(20):
        drawn = set(rng.sample(DEVICES, 4))
        cohort = MutableCohort(0, len(DEVICES), tuple(sorted(drawn)))
        statuses = [UNSENT if device in drawn else IDLE for device in DEVICES]
        called: dict[str, set[int]] = {method: set() for method in TRANSITIONS}
        not_finite_count = 0

        # The last three transitions are final, so they are rare.
        for method in rng.choices(list(TRANSITIONS), weights=[2, 9, 3, 4, 3, 2, 2, 2, 1], k=40):
            device = rng.choice(DEVICES)
            apply(cohort, method, device)

            called[method].add(device)
            sources, target = TRANSITIONS[method]
            if statuses[device] in sources:
                statuses[device] = target
                not_finite_count += method == "reject" and device % 2
                if method == "add":
                    drawn.add(device)
            check_views(cohort, statuses, drawn)

        assert (cohort.sent, cohort.arrived) == (called["send"], called["arrive"])
        assert cohort.not_finite_count == not_finite_count


def test_draws_everybody_by_default() -> None:
    cohort = Cohort(0, count=3, participants=None)

    assert all(map(cohort.is_drawn, range(3)))
    assert cohort.missing == {0, 1, 2}


def test_has_a_median_reply_time_of_zero_without_replies() -> None:
    assert Cohort(0, count=3, participants=None).median_reply_s == 0
