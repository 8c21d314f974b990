"""The script and the experiment of docs/guides/own-loop.md, compared with FedAvg by hand."""

from pathlib import Path
from textwrap import indent
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.cluster import run_comlad, summary_in, write_experiment_file
from support.document_text import code_blocks, read_page
from support.example_copies import EXAMPLES, copy_examples, run_script

from comlad.rng import DeviceRandomStream, device_generator, device_key

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.long]
torch = pytest.importorskip("torch")

SCRIPT = (EXAMPLES / "pytorch/train.py").read_text("utf-8")
PAGE = read_page("docs/guides/own-loop.md")
(COMMANDS,) = [block for block in code_blocks(PAGE, "sh") if "examples/pytorch" in block]
# `comlad check` runs fewer rounds if they are slow, as they are on a busy machine. This shell
# function replaces `comlad` by the same program, for which every round counts as short. It also
# fixes the width of the report, because the workers of pytest-xdist inherit 80 columns.
WITHOUT_TIME_LIMIT = """
comlad() {
    COLUMNS=100 python -c '
import math, sys, unittest.mock
from comlad_cli.main import main
with unittest.mock.patch("comlad_cli.check.rehearsal._SHORT_ROUND_S", math.inf):
    sys.exit(main())
' "$@"
}
"""


def test_init_writes_a_script_that_trains(tmp_path: Path) -> None:
    (commands,) = [block for block in code_blocks(PAGE, "sh") if "comlad init" in block]

    run_script(commands, tmp_path)

    assert summary_in(tmp_path / "out/train")["sites"]["metrics"]["accuracy"] > 0.85
    assert "0.weight" in load_file(tmp_path / "out/train/model.safetensors")
    assert len(list(tmp_path.glob("out/train/files/*/device-*/last.pt"))) == 4


def test_each_device_saves_the_last_and_the_best_model(tmp_path: Path) -> None:
    example = copy_examples(tmp_path, rounds=2) / "pytorch"
    (snippet,) = [block for block in code_blocks(PAGE, "python") if "load_best" in block]
    (example / "train.py").write_text(SCRIPT + indent(snippet, " " * 8))
    changes = "devices.count=3", "evaluation.maximize=site_accuracy"

    done = run_comlad("run", "experiment.toml", *(f"--set={each}" for each in changes), cwd=example)

    assert done.returncode == 0, done.stderr
    out = example / "out/pytorch"
    for folder in summary_in(out)["device_directories"].values():
        for own, servers in (("last.pt", out), ("best.pt", out / "best")):
            expected = load_file(servers / "model.safetensors")["0.weight"]
            np.testing.assert_array_equal(torch.load(Path(folder, own))["0.weight"], expected)
    assert len(summary_in(out)["device_directories"]) == 3


# Each step records its round and its learning rate.
SCHEDULE_SETUP = """
import math, torch, comlad
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
dataset = [0]
def train(model, optimizer):
    model(torch.ones(1)).backward()
    optimizer.step()
    with open("rates.txt", "a") as file:
        print(round.number, optimizer.param_groups[0]["lr"], file=file)
"""


def test_the_schedule_reaches_its_end_on_sampled_devices(tmp_path: Path) -> None:
    (snippet,) = [block for block in code_blocks(PAGE, "python") if "math.cos" in block]
    (tmp_path / "train.py").write_text(SCHEDULE_SETUP + snippet)
    devices = {"count": 3, "per_round": 1, "command": ["python", "train.py"]}
    tables = {
        "name": "schedule",
        "rounds": 30,
        "preset": "fedavg",
        "devices": devices,
        "problem": {"kind": "script"},
    }
    file = write_experiment_file(tmp_path, tables)

    done = run_comlad("run", str(file), "--engine=inprocess", cwd=tmp_path)

    assert done.returncode == 0, done.stderr
    rounds, rates = np.loadtxt(tmp_path / "rates.txt").T
    assert rounds.tolist() == list(range(30))
    np.testing.assert_allclose(rates, 0.1 * np.cos(np.pi * rounds / 60) ** 2)
    assert rates[-1] == pytest.approx(0.0003, abs=5e-5)


def fedavg_by_hand(rounds: int) -> tuple[dict[str, Any], float]:
    """Run the script's loop for five sites, each with its own model and random numbers."""
    from torch.utils.data import DataLoader, TensorDataset

    sites: list[dict[str, Any]] = [{} for _ in range(5)]
    for site in sites:
        exec(SCRIPT, site)
    for round in range(rounds):
        for device, site in enumerate(sites):
            generator = device_generator(device_key(0, device), DeviceRandomStream.SCRIPT, round)
            torch.manual_seed(int(generator.integers(2**31)))  # this is `round.seed`
            data = TensorDataset(site["images"][device:1500:5], site["labels"][device:1500:5])
            for batch, targets in DataLoader(data, batch_size=30, shuffle=True):
                site["optimizer"].zero_grad()
                torch.nn.functional.cross_entropy(site["model"](batch), targets).backward()
                site["optimizer"].step()
        states = [site["model"].state_dict() for site in sites]
        mean = {x: torch.stack([each[x].double() for each in states]).mean(0) for x in states[0]}
        for site in sites:
            site["model"].load_state_dict(mean)
    return mean, float(sites[0]["evaluate"](sites[0]["model"].eval())["accuracy"])


def test_matches_fedavg_by_hand_and_withstands_the_attacker(tmp_path: Path) -> None:
    example = copy_examples(tmp_path) / "pytorch"
    changes = "rounds=3", "devices.byzantine=0", "devices.tolerate=0", "aggregator={kind='mean'}"
    honest = ["--out=honest", "--engine=inprocess", *(f"--set={each}" for each in changes)]

    run_script(COMMANDS, tmp_path)
    done = run_comlad("run", "experiment.toml", *honest, cwd=example)

    assert done.returncode == 0, done.stderr
    saved = load_file(example / "honest/model.safetensors")
    for name, expected in fedavg_by_hand(3)[0].items():
        np.testing.assert_allclose(saved[name], expected, atol=1e-5, err_msg=name)
    attacked = summary_in(example / "out/pytorch")["sites"]["metrics"]["accuracy"]
    reference = fedavg_by_hand(20)[1]
    print(f"accuracy: {attacked:.3f} under attack, {reference:.3f} with FedAvg and no attacker")
    assert attacked >= reference - 0.03 > 0.85


def test_the_check_prints_the_sample_output(tmp_path: Path) -> None:
    example = copy_examples(tmp_path) / "pytorch"
    _, _, section = PAGE.partition("\n## Check your script\n")

    printed = run_script(WITHOUT_TIME_LIMIT + code_blocks(section, "sh")[0], example)

    assert printed.endswith(code_blocks(section, "text")[0])


def test_the_command_for_hosts_is_that_of_the_deployment_guide() -> None:
    """tests/deploy/hosts/test_pages.py runs that guide's command on three hosts."""
    (block,) = [block for block in code_blocks(PAGE, "bash") if "--hosts" in block]

    assert block.replace(" --out out/hosts", "") in read_page("docs/guides/multi-host.md")
