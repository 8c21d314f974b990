"""`comlad check` with real scripts, which are started and restarted as processes."""

import json
import math
import shlex
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import tomli_w
from support.document_text import code_blocks, read_page
from support.scripts import checked_script, undo_script

import comlad
from comlad.errors import ComladError
from comlad_cli.bandwidth.estimate import estimate_bandwidth
from comlad_cli.main import _call, _exit_status, _parser

pytestmark = pytest.mark.integration

SCRIPT = ["python", checked_script.__file__]
SHORT_ROUND_S = "comlad_cli.check.rehearsal._SHORT_ROUND_S"
# The ranks train without DDP, and one of them changes a frozen tensor.
RANKS_SCRIPT = """
import os, torch, comlad
torch.manual_seed(0)
rank = int(os.environ["RANK"])
model = torch.nn.Linear(4, 4)
model.bias.requires_grad_(False)
with comlad.join(model) as run:
    for round in run:
        model.weight.data += 1 + rank
        model.bias.data += rank
        round.send()
"""
BUFFERS_SCRIPT = """
import comlad, numpy as np
sizes = {"weights": 10, "queue": 1000, "projection": 50_000}
model = {name: np.ones(size, np.float32) for name, size in sizes.items()}
with comlad.join(model, buffers=["queue", "projection"]) as run:
    for round in run:
        model["weights"] -= 0.01
        model["queue"] += 1
        round.send()
"""


class Outcome(NamedTuple):
    status: int
    output: str
    errors: str

    def statuses(self) -> dict[str, str]:
        return {entry["check"]: entry["status"] for entry in json.loads(self.output)["checks"]}


class Check:
    """Runs the command in this process, which saves the time of its imports."""

    def __init__(self, capfd: pytest.CaptureFixture[str]) -> None:
        self._capfd = capfd

    def __call__(self, *arguments: str) -> Outcome:
        options = vars(_parser().parse_args(["check", *arguments]))
        del options["log_level"]
        status, reason = 0, ""
        try:
            _call(options.pop("command"), options)
        except ComladError as error:
            status, reason = _exit_status(error), str(error)
        output, errors = self._capfd.readouterr()
        return Outcome(status, output, errors + reason)


@pytest.fixture
def check(
    capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Check:
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("COMLAD_SERVER", "192.0.2.1:2")
    monkeypatch.setenv("COLUMNS", "100")  # the report wraps its lines
    monkeypatch.setattr(SHORT_ROUND_S, math.inf)  # all rounds are short, even on a busy machine
    return Check(capfd)


def write_experiment(**tables: Any) -> None:
    problem = {"kind": "script", "initial": "initial.safetensors"}
    defaults = {"rounds": 2, "preset": "fedavg", "devices": {"count": 1}, "problem": problem}
    Path("experiment.toml").write_text(tomli_w.dumps(defaults | tables))


def test_passes_a_correct_script_and_leaves_no_file(check: Check, tmp_path: Path) -> None:
    outcome = check("--", *SCRIPT)

    assert (outcome.status, outcome.errors) == (0, "")
    lines = [" ".join(line.split()) for line in outcome.output.splitlines()]
    assert "sent 1 tensor, 2,000 values (float32)" in lines
    assert {"norm/var", "head", "frozen none", "No check failed."} <= set(lines)
    assert (
        "weights ok in 12 rounds, training continued from the weights that comlad loaded" in lines
    )
    assert "restart ok a restarted script sends the same updates, within 0%" in lines
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_estimates_the_bytes_of_the_buffers_that_really_change(check: Check) -> None:
    outcome = check("--json", "--", "python", "-c", BUFFERS_SCRIPT)

    traffic = {row["settings"]: row for row in json.loads(outcome.output)["bytes_per_round"]}
    # The weights and the queue have 1,010 float32 values. Each position takes about a byte.
    assert 4 * 1010 < traffic["fedavg"]["up"] < 5.5 * 1010
    assert 4 * 1010 < traffic["fedavg"]["down"] < 5.5 * 1010


@pytest.mark.long
def test_fails_if_the_momentum_is_not_in_the_state(check: Check) -> None:
    outcome = check("--json", "--", *SCRIPT, "forget")

    assert (outcome.status, outcome.errors) == (1, "1 check failed")
    assert outcome.statuses()["restart"] == "failed"


@pytest.mark.long
def test_accepts_a_script_that_is_not_deterministic(check: Check) -> None:
    outcome = check("--json", "--strict", "--", *SCRIPT, "unseeded")

    assert outcome.status == 0
    assert (outcome.statuses()["weights"], outcome.statuses()["restart"]) == ("ok", "skipped")


@pytest.mark.long
@pytest.mark.parametrize(
    ("habits", "status"),
    [
        ("seed-once", "failed"),
        ("seed-once seed-each-round", "ok"),
        ("seed-first-round", "failed"),
        ("local", "failed"),
        ("local save-generator", "ok"),
        ("seed-once long-epoch", "failed"),
        ("long-epoch", "skipped"),
    ],
)
def test_fails_if_a_restart_repeats_the_batches(habits: str, status: str, check: Check) -> None:
    outcome = check("--json", "--strict", "--", *SCRIPT, *habits.split())

    assert outcome.statuses()["restart"] == status
    assert outcome.status == (1 if status == "failed" else 0)
    assert ("round.seed" in outcome.output) == (status == "failed")


@pytest.mark.long
def test_warns_of_a_copy_of_the_weights(check: Check) -> None:
    outcome = check("--json", "--strict", "--", *SCRIPT, "copy")

    assert outcome.status == 1
    assert (outcome.statuses()["weights"], outcome.statuses()["restart"]) == ("warning", "ok")
    assert "convex" in outcome.output


def test_finds_a_copy_that_is_first_used_in_the_sixth_round(check: Check) -> None:
    outcome = check("--json", "--", *SCRIPT, "lookahead")

    assert (outcome.statuses()["weights"], outcome.statuses()["restart"]) == ("warning", "ok")


def test_covers_only_four_rounds_if_they_are_slow(
    check: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SHORT_ROUND_S, 0)

    outcome = check("--json", "--", *SCRIPT, "lookahead")

    assert (outcome.statuses()["weights"], outcome.statuses()["restart"]) == ("ok", "ok")
    assert "in 4 rounds" in outcome.output


@pytest.mark.long
@pytest.mark.parametrize(("habits", "status"), [("loader", "failed"), ("loader renew", "ok")])
def test_fails_if_an_iterator_is_not_renewed(habits: str, status: str, check: Check) -> None:
    outcome = check("--json", "--", "python", undo_script.__file__, *habits.split())

    assert outcome.statuses()["restart"] == status


@pytest.mark.long
def test_shows_the_traceback_of_a_script_that_fails(check: Check) -> None:
    outcome = check("--", *SCRIPT, "raise")

    assert outcome.status == 1
    assert 'raise ValueError("the disk is full")' in outcome.errors


@pytest.mark.long
def test_gives_the_script_the_settings_of_the_guides_command(check: Check) -> None:
    blocks = code_blocks(read_page("docs/guides/own-loop.md"), "sh")
    [command] = [block for block in blocks if block.startswith("comlad check --experiment")]
    options = shlex.split(command)[2:-2]
    devices = {"count": 5, "byzantine": 1}
    write_experiment(devices=devices, attack={"kind": "absent.py:Attack"}, script={"lr": 0.5})

    outcome = check("--verbose", *options, *SCRIPT)

    assert outcome.status == 0
    assert "joined as 3 of 5 with {" in outcome.errors
    assert "'lr': 0.5" in outcome.errors
    assert "'epochs': 1" in outcome.errors


@pytest.mark.long
def test_counts_the_bytes_of_a_real_run(check: Check) -> None:
    model = {"w": np.zeros(2000, np.float32), "norm/var": np.ones(2)}
    comlad.save_initial(model, "initial.safetensors")
    write_experiment(preset="robust-fine-tuning", devices={"count": 1, "command": SCRIPT})

    outcome = check("--json", "--experiment=experiment.toml")
    comlad.run("experiment.toml", out="out", engine="inprocess")

    real = json.loads(Path("out/rounds.jsonl").read_text().splitlines()[-1])["bytes"]
    expected = (real["up"]["message"], real["down"]["message"])
    rows = json.loads(outcome.output)["bytes_per_round"]
    counts = {row["settings"]: (row["up"], row["down"]) for row in rows}
    assert counts["robust-fine-tuning"] == counts["your experiment"] == expected
    assert counts["fedavg"] == pytest.approx((8000, 8000), rel=0.02)  # about 2,000 float32 values


@pytest.mark.long
def test_prints_the_estimate_of_comlad_bandwidth(check: Check) -> None:
    model = {"w": np.zeros(2000, np.float32), "norm/var": np.ones(2)}
    comlad.save_initial(model, "initial.safetensors")

    # The check measures which buffers change, and the estimate assumes that statistics do.
    outcome = check("--json", "--devices=10", "--", *SCRIPT, "update-statistics")

    report = json.loads(estimate_bandwidth("initial.safetensors", 10, [], as_json=True))
    rows = {row.pop("settings"): row for row in json.loads(outcome.output)["bytes_per_round"]}
    assert rows == {name: preset["bytes"] for name, preset in report["presets"].items()}


@pytest.mark.long
def test_compares_the_model_with_the_experiments_initial_file(check: Check) -> None:
    comlad.save_initial({"w": np.zeros(7)}, "initial.safetensors")
    write_experiment()

    outcome = check("--experiment=experiment.toml", "--", *SCRIPT)

    assert outcome.status == 1
    assert "but (7,) on the server" in outcome.errors


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("", "comlad check -- python train.py"),
        ("--device=2 --devices=2 -- python", "--device"),
        ("--set=scripts.epochs=2 -- python", "script"),
        ("-- no-such-program", "no-such-program"),
    ],
)
def test_refuses_invalid_options(arguments: str, named: str, check: Check) -> None:
    outcome = check(*arguments.split())

    assert outcome.status == 2
    assert named in outcome.errors


def test_refuses_an_experiment_as_the_script(check: Check) -> None:
    outcome = check("experiment.toml")

    assert outcome.status == 2
    assert "pass an experiment file as --experiment" in outcome.errors


@pytest.mark.torch
@pytest.mark.long
def test_names_what_the_ranks_of_a_torchrun_job_get_wrong(check: Check) -> None:
    Path("train.py").write_text(RANKS_SCRIPT)
    torchrun = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]

    outcome = check("--json", "--set=rounds=1", "--", *torchrun, "train.py")

    assert (outcome.status, outcome.errors) == (1, "2 checks failed")
    assert "different values of 'weight'" in outcome.output
    assert "has changed 'bias', but frozen tensors" in outcome.output
