"""The attack `filter`: its messages, its failures, and the lifetime of its programs."""

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any, Protocol
from unittest.mock import Mock

import numpy as np
import psutil
import pytest
from support.attack_samples import attack_of, regression_view, view_of
from support.cluster import wait_until
from support.expected_errors import raises
from support.samples import fresh_rng, tables
from support.scripts.filter_program import filter_table
from support.systems import native, needs_posix

from comlad.algorithms.attacks import Filter, attack, closing_attack
from comlad.config.overrides import parse_overrides
from comlad.errors import AttackError
from comlad.experiment.experiment import ExternalAttack
from comlad.experiment.toml_tables import (
    changed_tables,
    fixed_settings,
    read_experiment,
    write_experiment,
)

pytestmark = pytest.mark.central

FLIP = {"kind": "filter", "command": ["./flip"]}


class Start(Protocol):
    def __call__(self, mode: str = ..., *arguments: object, **keys: object) -> Filter: ...


@pytest.fixture
def filter_of() -> Iterator[Start]:
    with ExitStack() as stack:

        def create(mode: str = "flip", *arguments: object, **keys: object) -> Filter:
            configured = attack_of(filter_table(mode, *arguments, **keys))
            assert isinstance(configured, Filter)
            stack.enter_context(closing_attack(configured))
            return configured

        yield create


@pytest.fixture
def no_detached_children(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the search for detached children, which reads the environment of every process."""
    monkeypatch.setattr("comlad.system.filters.end_marked_processes", Mock())


def pids_in(file: Path) -> list[int]:
    return [int(line) for line in file.read_text("utf-8").split()]


@needs_posix("filter programs")
@pytest.mark.usefixtures("no_detached_children")
class TestMessages:
    def test_the_statistics_are_those_of_the_built_in_attacks(self, filter_of: Start) -> None:
        view = regression_view()

        sent = filter_of("alie", statistics=True)(view)

        np.testing.assert_array_equal(sent, attack_of({"kind": "alie", "z": 1.5})(view))

    def test_a_strided_float32_vector_may_be_larger_than_the_pipes(self, filter_of: Start) -> None:
        honest: Any = fresh_rng().normal(size=100_002).astype(np.float32)[::2]

        sent = filter_of("streams")(replace(regression_view(), honest=honest))

        np.testing.assert_array_equal(sent, -2 * honest)

    def test_the_program_and_its_arguments_may_be_in_the_home_directory(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("HOME", str(tmp_path))
        (tmp_path / "shell").symlink_to("/bin/sh")
        (tmp_path / "echo.sh").write_text("exec cat", "utf-8")
        echo = Filter(("~/shell", "~/echo.sh"))
        view = regression_view()

        with closing_attack(echo):
            echo.check_program()
            assert np.array_equal(echo(view), view.honest)
        assert set(echo.files()) == {tmp_path / "shell", tmp_path / "echo.sh"}

    def test_works_in_a_custom_training_loop(self) -> None:
        honest = fresh_rng().normal(size=(4, 3))

        sent = attack(honest, filter_table(), f=1)

        np.testing.assert_array_equal(sent, attack(honest, "sign-flip", f=1))


@needs_posix("filter programs")
class TestFailures:
    @pytest.mark.parametrize(
        ("mode", "problem"),
        [
            ("fails", "after writing 0 of the reply's 56 bytes (exit status: 7)"),
            ("is killed", "(exit status: -9)"),
            ("too long", "wrote more than the reply's 56 bytes"),
            ("prints", "wrote b'hello\\n' instead of the request's header"),
        ],
    )
    @pytest.mark.usefixtures("no_detached_children")
    def test_names_the_device_the_round_and_the_problem(
        self, filter_of: Start, mode: str, problem: str
    ) -> None:
        with pytest.raises(AttackError, match=r"^device 3 failed: in round 2, the") as caught:
            filter_of(mode)(regression_view())

        assert problem in str(caught.value)

    @pytest.mark.usefixtures("no_detached_children")
    def test_a_program_that_exits_after_a_reply_fails_and_is_replaced(
        self, filter_of: Start
    ) -> None:
        configured = filter_of("answers once")
        view = regression_view()
        configured(view)

        with pytest.raises(AttackError, match=r"status: 0.* until its input ends"):
            configured(view)

        np.testing.assert_array_equal(configured(view), -2 * view.honest)

    @pytest.mark.parametrize(
        ("mode", "length", "fix"), [("stalls", 5, "flush"), ("never reads", 200_000, "read the")]
    )
    @pytest.mark.usefixtures("no_detached_children")
    def test_a_stall_ends_after_the_timeout(
        self, filter_of: Start, mode: str, length: int, fix: str
    ) -> None:
        with pytest.raises(AttackError, match=rf"silent for 0.05 s .*; .*{fix}.*attack.timeout_s"):
            filter_of(mode, timeout_s=0.05)(view_of(np.zeros((1, length))))

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("mode", "problem"),
        [
            ("float32", "after writing 36 of the reply's 56 bytes; .*write one 8-byte number"),
            ("closes its output", "closed a pipe"),
        ],
    )
    def test_an_incomplete_reply_is_described(
        self, filter_of: Start, mode: str, problem: str, tmp_path: Path
    ) -> None:
        with pytest.raises(AttackError, match=problem):
            filter_of(mode, tmp_path / "pids", timeout_s=3)(regression_view())

        assert not psutil.pid_exists(*pids_in(tmp_path / "pids"))

    @pytest.mark.usefixtures("no_detached_children")
    def test_a_file_that_is_not_a_program_cannot_be_started(self, tmp_path: Path) -> None:
        (tmp_path / "flip").touch(0o755)
        configured = Filter(("./flip",), directory=str(tmp_path))

        with closing_attack(configured), pytest.raises(AttackError, match="cannot be started"):
            configured(regression_view())

    @pytest.mark.parametrize(
        "program", ["./missing", "./flip.c", "built", "not-installed", "node alie.js"]
    )
    def test_a_missing_program_gets_a_fix(self, program: str, tmp_path: Path) -> None:
        (tmp_path / "flip.c").touch()
        (tmp_path / "built").touch(0o755)
        Filter(("./built",), directory=str(tmp_path)).check_program()

        with raises("unavailable", "attack.command") as caught:
            Filter((program,), directory=str(tmp_path)).check_program()

        assert f"{program!r} is not an executable program" in str(caught.value)
        assert "build it, run chmod +x" in str(caught.value)

    def test_a_missing_directory_is_refused(self, tmp_path: Path) -> None:
        with raises("unreadable", "attack.directory"):
            Filter(("cat",), directory=str(tmp_path / "missing")).check_program()

    @pytest.mark.parametrize(
        ("key", "value"), [("command", []), ("timeout_s", 0), ("timeout_s", float("inf"))]
    )
    def test_invalid_parameters_are_refused(self, key: str, value: object) -> None:
        with raises("invalid-value", key):
            attack_of(FLIP | {key: value})


@needs_posix("filter programs")
class TestLifetime:
    @pytest.mark.usefixtures("no_detached_children")
    def test_each_device_keeps_one_program_and_sends_it_the_header(self, filter_of: Start) -> None:
        configured = filter_of("shows the header")
        view = regression_view(round=70_000)

        sent = [configured(replace(view, device=device)).tolist() for device in (3, 3, 1, 3)]

        # The program sends the round, the device, the length, the flag and its count of requests.
        assert sent == [
            [70_000, 3, 5, 0, 1],
            [70_000, 3, 5, 0, 2],
            [70_000, 1, 5, 0, 1],
            [70_000, 3, 5, 0, 3],
        ]

    @pytest.mark.parametrize(
        "mode", ["flip", pytest.param("ignores the end", marks=pytest.mark.long)]
    )
    def test_closing_ends_the_programs(self, filter_of: Start, mode: str, tmp_path: Path) -> None:
        configured = filter_of(mode, tmp_path / "pids")
        for _ in range(2):
            configured(regression_view())
            configured.close()

        pids = pids_in(tmp_path / "pids")
        assert [psutil.pid_exists(pid) for pid in pids] == [False, False]

    def test_closing_ends_a_detached_child(self, filter_of: Start, tmp_path: Path) -> None:
        configured = filter_of("starts a daemon", tmp_path / "pids")
        configured(regression_view())
        wait_until(lambda: len(pids_in(tmp_path / "pids")) == 2, "the child")
        child = psutil.Process(pids_in(tmp_path / "pids")[1])

        configured.close()

        with suppress(psutil.NoSuchProcess):
            assert child.status() == psutil.STATUS_ZOMBIE


class TestSettings:
    def test_the_program_runs_in_the_directory_of_the_experiment(self) -> None:
        experiment = read_experiment(tables(attack=FLIP), PurePath(native("/exp")))

        assert experiment.attack == Filter(("./flip",), directory=native("/exp"))
        assert read_experiment(write_experiment(experiment), PurePath(native("/out"))) == experiment

    def test_the_home_directory_is_that_of_the_machine_that_runs_the_command(self) -> None:
        command = ["~/attacker", "~/settings.json"]

        experiment = read_experiment(tables(attack={"command": command}), PurePath(native("/exp")))

        assert experiment.attack == ExternalAttack(tuple(command))

    def test_a_resumed_run_may_move_and_wait_longer_but_not_change_its_program(self) -> None:
        def fixed(directory: str, **changes: object) -> dict[str, Any]:
            given = tables(attack=FLIP | changes)
            return fixed_settings(read_experiment(given, PurePath(directory)))

        assert fixed("/exp") == fixed("/moved", timeout_s=60)
        assert fixed("/exp") != fixed("/exp", command=["./other"])

    @pytest.mark.parametrize(
        ("before", "assignments", "after"),
        [
            (FLIP, ["attack.command=['./a']"], Filter(("./a",), directory=native("/exp"))),
            (FLIP, ["attack={command=['./a']}"], ExternalAttack((native("/exp/a"),))),
            (FLIP | {"statistics": True}, ["attack.kind=zero"], attack_of({"kind": "zero"})),
            ({"kind": "zero"}, ["attack.command=['./a']"], ExternalAttack((native("/exp/a"),))),
            (
                {"kind": "sign-flip", "factor": -1},
                ["attack.command=['./a']", "attack.kind=filter"],
                Filter(("./a",), directory=native("/exp")),
            ),
        ],
    )
    def test_a_command_keeps_its_meaning_when_it_is_set(
        self, before: dict[str, Any], assignments: list[str], after: object
    ) -> None:
        changed = changed_tables(
            tables(attack=before), parse_overrides(assignments), Path(native("/exp"))
        )

        assert read_experiment(changed, PurePath(native("/exp"))).attack == after

    def test_a_command_with_a_different_kind_points_to_the_filter(self) -> None:
        with raises("unknown-name", "attack.command") as caught:
            read_experiment(tables(attack=FLIP | {"kind": "sign-flip"}))

        assert "did you mean attack.kind = 'filter'" in str(caught.value)
