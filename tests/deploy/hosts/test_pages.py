"""The commands with --hosts in the README and in the multi-host guide."""

import re
import sys
import tomllib
from pathlib import Path

import pytest
from support.cluster import SAFE_DEADLINE_S, summary_in
from support.document_text import code_blocks, files_in, read_page
from support.example_copies import copy_examples, run_script
from support.host_environments import create_environment
from support.ssh_hosts import Bed
from support.ssh_runs import live_run

pytestmark = [pytest.mark.integration, pytest.mark.long]

GUIDE = read_page("docs/guides/multi-host.md")
SSH_SECTION, _, _ = GUIDE.partition("\n## Invite a machine without SSH\n")
RUN, PYTORCH, RESUME = code_blocks(SSH_SECTION, "sh")
PLACEMENT, LOST_HOST = code_blocks(SSH_SECTION, "text")


def run_block(bed: Bed, block: str) -> str:
    """Run shell commands in the laptop's home directory, and return their stderr."""
    script = f"PATH={Path(sys.executable).parent}:$PATH\n{block}"
    done = bed.laptop.run(["bash", "-ec", script])
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_the_readme_deploys_with_one_command_and_no_warning(four_hosts: Bed) -> None:
    home = four_hosts.laptop.home
    copy_examples(home, rounds=100)  # as in the example, because a short run would warn
    (block,) = code_blocks(read_page("README.md"), "bash")

    errors = run_block(four_hosts, block)

    assert len(block.splitlines()) == 1
    assert len(summary_in(home / "out/com-lad")["hosts"]) == 4
    assert "malicious host" not in errors
    assert "warning" not in errors
    assert summary_in(home / "out/com-lad").get("notices", []) == []


def test_the_commands_of_the_guide_work(four_hosts: Bed) -> None:
    bed = four_hosts
    home = bed.laptop.home
    experiment = files_in(GUIDE)["experiment.toml"]
    (home / "experiment.toml").write_text(re.sub(r"rounds = \d+", "rounds = 5", experiment))

    first = run_block(bed, RUN)
    run_block(bed, f"{RESUME.strip()} --set rounds=8")

    assert PLACEMENT in first
    assert "malicious host" not in first
    assert len(list(home.glob("out/*/logs/*.log"))) == 5  # the server and four hosts
    assert summary_in(home / "out/four-hosts")["rounds"] == 8


@pytest.mark.torch
def test_the_pytorch_example_trains_on_three_hosts(bed: Bed) -> None:
    example = copy_examples(bed.laptop.home, rounds=3) / "pytorch"
    for host in bed.hosts:
        create_environment(host, ["torch"])
    excerpt, _ = code_blocks(SSH_SECTION, "toml")

    run_block(bed, PYTORCH)

    summary = summary_in(example / "out/pytorch")
    assert excerpt in (example / "experiment.toml").read_text()
    assert len(summary["hosts"]) == 3
    assert summary["faults"]["missing"] == 0
    assert summary["sites"]["metrics"]["accuracy"] > 0.5  # guessing gives 0.1
    assert (example / "out/pytorch/model.safetensors").is_file()


def test_the_example_continues_without_one_host_and_pauses_without_two(four_hosts: Bed) -> None:
    bed = four_hosts
    tables = tomllib.loads(files_in(GUIDE)["experiment.toml"])
    tables["rounds"] = 10**7
    tables["devices"]["deadline_s"] = SAFE_DEADLINE_S

    with live_run(bed, tables) as run:
        run.wait_for_round(missing=[])
        bed["host-b"].stop_sshd()
        bed["host-b"].drop_connections()
        run.wait_for_round(missing=[3, 4])
        bed["host-b"].start_sshd()
        run.wait_for_round(missing=[])

        for name in ("host-b", "host-d"):  # the smallest two
            bed[name].stop_sshd()
            bed[name].drop_connections()
        run.wait_for_output("training cannot continue without")
        run.interrupt()

    for part in re.split("[…\n]", LOST_HOST):
        assert part in run.output


def test_hospitals_read_their_tables_on_their_hosts(four_hosts: Bed) -> None:
    bed = four_hosts
    example = copy_examples(bed.laptop.home) / "hospitals"
    blocks = code_blocks(read_page("docs/guides/own-loop.md"), "sh")
    [on_hosts] = [block for block in blocks if "~/patients" in block]
    run_script("python write_tables.py && comlad run experiment.toml", example)
    for device in range(5):
        table = example / f"patients-{device}.csv"
        bed.hosts[device * 4 // 5].write(table.name, table.read_text())
        table.unlink()

    run_block(bed, f"cd {example}\n{on_hosts.replace(',host-e', '')}")

    local = summary_in(example / "out/hospitals")
    remote = summary_in(example / "out/hosts")
    assert remote["model_sha256"] == local["model_sha256"]
    assert remote["sites"] == local["sites"]
