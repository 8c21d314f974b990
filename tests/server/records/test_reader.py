import errno
import json
import subprocess
import sys
from pathlib import Path

import pytest
from support.expected_errors import raises
from support.refusals import refusing
from support.run_files import RunFiles
from support.system_hosts import unshared
from support.systems import needs_linux

from comlad.system.locks import lock
from comlad_server.records.reader import RunReader
from comlad_server.records.status import RunStatus

pytestmark = pytest.mark.central

# Prints the state of a run, and whether it has a final summary, for each line of input.
READER = """
import pathlib, sys
from comlad_server.records.reader import RunReader
reader = RunReader(pathlib.Path(sys.argv[1]))
for _ in sys.stdin:
    list(reader.read())
    print(reader.status().state, reader.summary is not None, flush=True)
"""


def status_of(reader: RunReader) -> RunStatus:
    list(reader.read())
    return reader.status()


def test_reads_new_lines_once_they_are_complete(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    reader = RunReader(tmp_path)
    run.add({})
    line = json.dumps(run.lines[0] | {"round": 1}) + "\n"

    for part, rounds in ((line[:50], [0]), (line[50:], [1]), ("", [])):
        run.append(part)
        assert [record.round for record in reader.read()] == rounds


def test_counts_the_same_with_and_without_a_summary(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    reader = RunReader(tmp_path)
    run.add({"rejected": {"1": 'quotes ", "devices": {}}'}, "replies": {"distance": [1, 2, 3]}}, {})
    devices = status_of(RunReader(tmp_path)).devices

    run.finish()
    assert status_of(reader).devices == devices
    (tmp_path / "summary.json").unlink()  # the run is resumed
    run.add({})
    assert status_of(reader).devices[0].bytes["up"]["message"] == 3 * 120


@needs_linux("testing a lock without taking it")
def test_knows_how_a_run_ended(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    reader = RunReader(tmp_path)

    def state() -> tuple[str, str]:
        return (status := status_of(reader)).state, status.reason

    assert state() == ("stopped", "the run was killed")
    with lock(tmp_path / "rounds.jsonl"):
        assert state() == ("training", "")
    run.finish(stopped="diverged")
    assert state() == ("stopped", "diverged")
    run.finish()
    assert state() == ("finished", "")


@pytest.mark.long
def test_sees_a_live_run_from_a_container_with_a_read_only_mount(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    container = unshared(
        'mount --bind -o ro "$0" "$0"', tmp_path, "--pid", "--fork", "--mount-proc"
    )
    command = [*container, sys.executable, "-c", READER, str(tmp_path)]

    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as reader:

        def answer() -> str:
            assert reader.stdout is not None
            print(file=reader.stdin, flush=True)
            return str(reader.stdout.readline().strip())

        assert answer() == "stopped False"
        with lock(tmp_path / "rounds.jsonl"):
            assert answer() == "training False"
            run.finish(provisional=True)
            assert answer() == "training False"
        assert answer() == "finished True"


def test_does_not_guess_if_the_lock_cannot_be_tested(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = RunFiles(tmp_path)
    if sys.platform == "linux":  # other systems can never test it
        monkeypatch.setattr("fcntl.fcntl", refusing(errno.EINVAL))

    assert status_of(RunReader(tmp_path)).state == "unknown"
    run.finish(provisional=True)
    assert status_of(RunReader(tmp_path)).state == "unknown"
    run.finish()
    assert status_of(RunReader(tmp_path)).state == "finished"


@pytest.mark.parametrize(
    "line", ["{}", "[]", "x", '{"round": "a"}', '{"round": 0, "missing": [], "refused": {}}']
)
def test_rejects_invalid_files(tmp_path: Path, line: str) -> None:
    RunFiles(tmp_path).append(line + "\n")

    with raises("unreadable") as caught:
        status_of(RunReader(tmp_path))

    assert "rounds.jsonl" in str(caught.value)


@pytest.mark.parametrize(
    "keys",
    [
        {"round": 1.5},
        {"loss": "0.5"},
        {"skipped": 1},
        {"missing": [-1]},
        {"missing": [3]},
        {"weights": {"0": "1"}},
        {"claimed": {"samples": {"0": 1.5}}},
        {"failures": {"0": {"reason": "bored"}}},
        {"rollback": {"round": 0}},
        {"audited": [-1]},
    ],
    ids=str,
)
def test_rejects_a_wrong_value_in_a_line(tmp_path: Path, keys: dict[str, object]) -> None:
    run = RunFiles(tmp_path)
    run.add({})
    run.append(json.dumps(run.lines[0] | {"round": 1} | keys) + "\n")

    with raises("unreadable") as caught:
        status_of(RunReader(tmp_path))

    assert "rounds.jsonl" in str(caught.value)


@pytest.mark.parametrize(
    "keys",
    [
        {"rounds": "1"},
        {"devices": {"up": {"message": ["1"]}}},
        {"claimed": {"0": {"samples": "1"}}},
    ],
    ids=str,
)
def test_rejects_a_wrong_type_in_the_summary(tmp_path: Path, keys: dict[str, object]) -> None:
    run = RunFiles(tmp_path)
    run.add({})
    run.finish(**keys)

    with raises("unreadable") as caught:
        status_of(RunReader(tmp_path))

    assert "summary.json" in str(caught.value)


def test_reads_a_finished_run_in_any_json_formatting(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    run.add({}, {"missing": [1]})
    run.finish()
    expected = status_of(RunReader(tmp_path))

    lines = [json.dumps(line, sort_keys=True, separators=(" , ", ": ")) for line in run.lines]
    text = "".join(line.replace("}}", "} }") + "\n" for line in lines)
    (tmp_path / "rounds.jsonl").write_text(text, "utf-8")

    assert status_of(RunReader(tmp_path)) == expected
