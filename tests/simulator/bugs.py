"""Bugs that the product had, or could have. Putting one in shows that the simulator finds it."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from comlad.rounds.stages import OverlappedStart
from comlad.wire import parse_ready
from comlad_device.launcher.process import ScriptProcess
from comlad_device.script import ScriptNotes
from comlad_device.script._facts import FactReader
from comlad_server.audit._confirmation import Confirmation
from comlad_server.connections._duplicates import Duplicate, ProcessHistory
from comlad_server.coordinator import Coordinator, TallyPolicy, events
from comlad_server.coordinator._final import FinalWait
from comlad_server.coordinator._roster import MutableRoster
from comlad_server.coordinator._round_closing import RoundWait
from comlad_server.coordinator._start import StartPolicy
from comlad_server.coordinator._stragglers import DelayAccount
from comlad_server.storage.join_file import JoinFile

_Patch = AbstractContextManager[object]


def _absence_lowers_f() -> _Patch:
    original = TallyPolicy._remaining_f

    def lowered(policy: TallyPolicy, counts: Any) -> int:
        largest_minority = max(counts.accepted - 1, 0) // 2
        return min(original(policy, counts), largest_minority)

    return patch.object(TallyPolicy, "_remaining_f", lowered)


def _script_keeps_first_subsets() -> _Patch:
    """A device gives its script the subsets of the script's first round in every round."""
    original = ScriptProcess.start

    def start(script: ScriptProcess, *arguments: Any, subsets: Any, **flags: Any) -> None:
        first = vars(script).setdefault("first_subsets", subsets)
        original(script, *arguments, subsets=first, **flags)

    return patch.object(ScriptProcess, "start", start)


def _result_of_older_model() -> _Patch:
    """A device identifies its script's cached result only by the round number."""
    original = ScriptProcess.start

    def start(script: ScriptProcess, round: int, base: bytes, *vectors: Any, **flags: Any) -> None:
        original(script, round, b"", *vectors, **flags)

    return patch.object(ScriptProcess, "start", start)


def _ban_for_missing_state() -> _Patch:
    original = Coordinator.handle

    def handle(coordinator: Coordinator, event: events.Event, now: float | None = None) -> Any:
        if isinstance(event, events.Suspended):
            event = events.Banned(event.device, "silent in an audit", first_round=0)
        return original(coordinator, event, now)

    return patch.object(Coordinator, "handle", handle)


def _unconfirmed_ban() -> _Patch:
    return patch.object(Confirmation, "verify", lambda self, *given: self._verifier.verify(*given))


def _uncapped_counts() -> _Patch:
    return patch("comlad.algorithms.aggregation._weighting._default_cap", lambda *_: 1.0)


def _unnoticed_skips() -> _Patch:
    return patch("comlad_server.session._judgment._describe_too_many_skips", lambda _: None)


@contextmanager
def _count_in_ready() -> Iterator[None]:
    """The server accepts a script's count in Ready, which does harm only without the cap."""

    def parse(*arguments: Any, **options: Any) -> Any:
        options["is_script"] = False
        return parse_ready(*arguments, **options)

    with patch("comlad_server.connections.service.parse_ready", parse), _uncapped_counts():
        yield


def _resume_waits_for_everybody() -> _Patch:
    original = StartPolicy.__init__
    return patch.object(StartPolicy, "__init__", lambda self, table, _: original(self, table, None))


def _unreported_delay() -> _Patch:
    return patch.object(DelayAccount, "_report", lambda *_: None)


def _endless_final_wait() -> _Patch:
    """The server waits for a confirmation until [devices] final_wait_s, even without progress."""
    return patch.object(FinalWait, "_timeouts", lambda self: dict.fromkeys(self.missing, 1e9))


def _slow_site_dropped() -> _Patch:
    return patch.object(RoundWait, "_has_no_limit", lambda *_: False)


def _decline_ends_wait() -> _Patch:
    """Once a script has declined a round, the work of the other devices uses up its repeats."""
    original = RoundWait._is_anyone_active

    def is_anyone_active(wait: RoundWait, now: float) -> bool:
        may_be_held_up = wait._policy.ends_in_skip(wait._cohort) and not wait._settings.skips_rounds
        return original(wait, now) and not may_be_held_up

    return patch.object(RoundWait, "_is_anyone_active", is_anyone_active)


def _state_not_restored() -> _Patch:
    """A script continues with whatever state it has, whichever round the server sends."""
    return patch.object(ScriptProcess, "_restore_state", lambda _: None)


def _never_undo_not_saved() -> _Patch:
    return patch.object(ScriptNotes, "save", lambda *_: None)


def _result_of_older_settings() -> _Patch:
    """A device resends its script's cached result, although [script] has changed."""
    return patch.object(
        ScriptProcess, "update_facts", lambda script, facts: setattr(script, "_facts", facts)
    )


def _outdated_script_continues() -> _Patch:
    return patch.object(FactReader, "outdated_reason", lambda _: None)


def _script_enters_next_run() -> _Patch:
    """A device recognizes its script's run by the settings, and ignores the id."""
    original = ScriptProcess.welcome

    def welcome(script: ScriptProcess, stage: Any, device: int, key: bytes, facts: Any) -> None:
        first_id = (script._welcome or {}).get("run_id", facts.id)
        original(script, stage, device, key, replace(facts, id=first_id))

    return patch.object(ScriptProcess, "welcome", welcome)


def _first_count_stays() -> _Patch:
    def set_samples(roster: MutableRoster, samples: Any) -> None:
        roster._samples = {**samples, **roster.samples}

    return patch.object(MutableRoster, "set_samples", set_samples)


def _start_of_older_round() -> _Patch:
    """With overlap, a device uses its saved start even if it has missed rounds since."""
    original = OverlappedStart.add_to

    def add_to(stage: OverlappedStart, batch: Any, states: Any) -> Any:
        current = {"start_round": [batch.round]}
        return original(stage, batch, [state and {**state, **current} for state in states])

    return patch.object(OverlappedStart, "add_to", add_to)


def _restart_counts_as_duplicate() -> _Patch:
    """The server reports every change of the process, even if the earlier process is dead."""

    def find_duplicate(history: ProcessHistory, stream: Any) -> Duplicate | None:
        processes = history._by_device.get(stream.devices[0])
        if processes is None or processes.latest_key == stream.process_key:
            return None
        return Duplicate(stream.devices, stream.address, processes.latest_address)

    return patch.object(ProcessHistory, "find_duplicate", find_duplicate)


def _later_joins_not_saved() -> _Patch:
    return patch.object(JoinFile, "append", lambda *_: None)


BUGS: dict[str, Callable[[], _Patch]] = {
    "absence-lowers-f": _absence_lowers_f,
    "result-of-older-model": _result_of_older_model,
    "ban-for-missing-state": _ban_for_missing_state,
    "unconfirmed-ban": _unconfirmed_ban,
    "uncapped-counts": _uncapped_counts,
    "unnoticed-skips": _unnoticed_skips,
    "count-in-ready": _count_in_ready,
    "resume-waits-for-everybody": _resume_waits_for_everybody,
    "unreported-delay": _unreported_delay,
    "endless-final-wait": _endless_final_wait,
    "slow-site-dropped": _slow_site_dropped,
    "decline-ends-wait": _decline_ends_wait,
    "first-count-stays": _first_count_stays,
    "state-not-restored": _state_not_restored,
    "never-undo-not-saved": _never_undo_not_saved,
    "result-of-older-settings": _result_of_older_settings,
    "outdated-script-continues": _outdated_script_continues,
    "script-enters-next-run": _script_enters_next_run,
    "script-keeps-first-subsets": _script_keeps_first_subsets,
    "start-of-older-round": _start_of_older_round,
    "restart-counts-as-duplicate": _restart_counts_as_duplicate,
    "later-joins-not-saved": _later_joins_not_saved,
}
