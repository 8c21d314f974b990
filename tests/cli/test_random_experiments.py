"""Property test: invariants that hold for every experiment, checked on random ones.

- An experiment is refused before its first round, ends with a RoundError, or finishes.
- No audit, decoder or validation of replies names an honest device.
- Without an attack the loss falls, or a warning says why it does not.
- A run that is stopped and resumed, or finished and extended, equals an uninterrupted one.
- The saved experiment.toml, and a replay of the recorded rounds, give the same model.
- [evaluation] does not change the model.
- Device processes give the same model and bytes as the simulation.
"""

import json
import random
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.cluster import PATIENCE_S
from support.random_experiments import Table, attempts, write_data

import comlad
from comlad.errors import ConfigError, RoundError
from comlad_cli.engines.replay import replay_run
from comlad_server.records.reader import RunReader

Summary = Mapping[str, Any]

# These experiments add every key and kind that runs in the first 250 but not in the first 70.
RARE_EXPERIMENTS = [74, 75, 82, 87, 111, 112, 114, 118, 119, 121, 126, 149, 151, 179, 194, 216, 230]
GRPC_EXPERIMENTS = [
    1000,  # an attack on the messages
    1001,  # audits with sample weights, after a warm start
    1004,  # audits with an attacker and coding
    1007,  # audits with partial participation
    1008,  # a quorum and a downlink
    1009,  # a preset with local steps
]


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_data(directory := tmp_path_factory.mktemp("random-experiments"))
    return directory


@pytest.mark.long
@pytest.mark.parametrize("number", [*range(70), *RARE_EXPERIMENTS])
def test_holds_in_one_process(number: int, home: Path, caplog: pytest.LogCaptureFixture) -> None:
    check(number, home, caplog)


@pytest.mark.long
@pytest.mark.parametrize("number", GRPC_EXPERIMENTS)
def test_holds_over_grpc(number: int, home: Path, caplog: pytest.LogCaptureFixture) -> None:
    check(number, home, caplog, over_grpc=True)


@pytest.mark.torch
@pytest.mark.long
@pytest.mark.parametrize("number", range(2000, 2040))
def test_holds_with_pytorch(number: int, home: Path, caplog: pytest.LogCaptureFixture) -> None:
    check(number, home, caplog, has_torch=True)


@pytest.mark.long
def test_runs_most_of_the_drawn_experiments(home: Path) -> None:
    """A renamed key must not turn the property test into a test of refusals."""
    finished = [first_that_runs(number, home, rounds=1) for number in range(30)]

    assert sum(each is not None for each in finished) >= 22


def check(
    number: int,
    home: Path,
    caplog: pytest.LogCaptureFixture,
    *,
    over_grpc: bool = False,
    has_torch: bool = False,
) -> None:
    if (found := first_that_runs(number, home, has_torch=has_torch)) is None:
        return
    case, whole, evaluated = found
    print(tomli_w.dumps(case))  # shown if the test fails

    if "attack" not in case and (loss := whole.get("loss")):
        is_reported = caplog.records or whole["verdict"]["kind"] == "not-improved"
        assert loss["final"] < loss["initial"] or is_reported
    assert_accuses_no_honest_device(case, whole, home / "whole")
    assert_can_be_repeated(case, home, "whole")
    assert_can_be_resumed(case, home, whole, evaluated)
    saved = comlad.run(home / "whole" / "experiment.toml", progress=False)
    assert_same(whole, saved.summary)
    if "evaluation" in case:
        assert_same(whole, run({k: v for k, v in case.items() if k != "evaluation"}, home, "other"))
    if over_grpc and case.get("attack", {}).get("kind") != "crash":
        patient = case | {"devices": case["devices"] | {"deadline_s": PATIENCE_S}}
        remote = run(patient, home, "remote", engine="processes")
        if "audit" not in case:  # a server draws its audits secretly
            assert_same(whole, remote)
        assert_accuses_no_honest_device(case, remote, home / "remote")
        assert_can_be_repeated(case, home, "remote")


def first_that_runs(
    number: int, home: Path, *, has_torch: bool = False, **changes: Any
) -> tuple[Table, Summary, list[int]] | None:
    """The first attempt that is not refused, its summary and its evaluated rounds, if it ends."""
    for attempt in attempts(number, has_torch):
        case = attempt | changes
        evaluated = list[int]()
        try:
            if "start_from" in case:
                start = {"rounds": 2, "seed": case["seed"], "problem": case["problem"]}
                start |= {"devices": {"count": case["devices"]["count"]}}
                run(start | {"step": {"learning_rate": 1e-5}}, home, "start")
            summary = run(case, home, "whole", on_round=lambda t, _, seen=evaluated: seen.append(t))
        except ConfigError as error:
            if evaluated or error.code in {"unknown-name", "renamed"}:  # too late, or our typo
                print(tomli_w.dumps(case))
                raise
        except RoundError:
            return None
        else:
            return case, summary, evaluated
    return None


def run(case: Table, home: Path, out: str, **options: Any) -> Summary:
    (file := home / "case.toml").write_text(tomli_w.dumps(case))
    options |= {"overwrite": not options.get("resume"), "progress": False}
    return comlad.run(file, out=home / out, **options).summary


def assert_same(one: Summary, other: Summary, *, same_bytes: bool = True) -> None:
    for key in ("model_sha256", "rounds", "audit", "accepted"):
        assert one.get(key) == other.get(key), key
    for way in ("up", "down") if same_bytes else ():
        for layer in ("payload", "message"):
            assert one["bytes"][way][layer] == other["bytes"][way][layer], (way, layer)


def assert_accuses_no_honest_device(case: Table, summary: Summary, directory: Path) -> None:
    if case["devices"].get("redraw"):
        return
    for line in (directory / "rounds.jsonl").read_text().splitlines():
        record = json.loads(line)
        named = {each["device"] for each in record.get("caught", ())}
        named |= {*record.get("suspects", ()), *map(int, record["rejected"])}
        assert named <= {*summary["configured_byzantine"]}, line


def assert_can_be_repeated(case: Table, home: Path, out: str) -> None:
    reader = RunReader(home / out)
    list(reader.read())
    assert replay_run(reader).is_exact


class InterruptedRunError(Exception):
    pass


def assert_can_be_resumed(case: Table, home: Path, whole: Summary, evaluated: list[int]) -> None:
    last = random.Random(case["seed"]).choice(evaluated[:-1] or evaluated)
    # After a restart, devices may be sent the whole model again.
    downlink = whole["experiment"]["downlink"]
    same_bytes = not ("bits" in downlink or downlink["delta"])

    def interrupt(rounds: int, _: object) -> None:
        if rounds == last:
            raise InterruptedRunError

    with suppress(InterruptedRunError):
        run(case, home, "other", on_round=interrupt)
    assert_same(whole, run(case, home, "other", resume=True), same_bytes=same_bytes)

    depends_on_rounds = "audit" in case or case["step"].get("cosine") is True
    if not depends_on_rounds and last < case["rounds"]:
        with suppress(RoundError):  # so few rounds may all be skipped
            run(case | {"rounds": last}, home, "other")
        assert_same(whole, run(case, home, "other", resume=True), same_bytes=same_bytes)
