"""The commands with --hosts in the README and in the multi-host guide."""

import re
import sys
from pathlib import Path

import pytest
from support.cluster import summary_in, write_experiment_file
from support.document_text import code_blocks, files_in, read_page
from support.example_copies import copy_examples
from support.ssh_hosts import Bed
from support.ssh_runs import ON_DEVICES, sample_table

pytestmark = [pytest.mark.integration, pytest.mark.long]

GUIDE = read_page("docs/guides/multi-host.md")
SSH_SECTION, _, _ = GUIDE.partition("\n## Invite a machine without SSH\n")


def run_block(bed: Bed, block: str) -> str:
    """Run shell commands in the laptop's home directory, and return their stderr."""
    script = f"PATH={Path(sys.executable).parent}:$PATH\n{block}"
    done = bed.laptop.run(["bash", "-ec", script])
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_the_readme_deploys_with_one_command(bed: Bed) -> None:
    copy_examples(bed.laptop.home, rounds=5)
    (bed.laptop.home / ".venv").symlink_to(sys.prefix)
    (block,) = code_blocks(read_page("README.md"), "bash")

    run_block(bed, block)

    assert len(block.splitlines()) == 1
    assert len(summary_in(bed.laptop.home / "out/digits")["hosts"]) == 3


def test_the_commands_of_the_guide_work(bed: Bed) -> None:
    home = bed.laptop.home
    experiment = files_in(GUIDE)["experiment.toml"]
    (home / "experiment.toml").write_text(re.sub(r"rounds = \d+", "rounds = 5", experiment))
    write_experiment_file(home, ON_DEVICES | {"name": "hospitals"})
    (home / "test.csv").write_text(sample_table(seed=6))
    for device in range(6):
        bed.hosts[device // 2].write(f"patients-{device}.csv", sample_table(device))
    for host in bed.hosts:
        host.run("python3 -m venv --without-pip venv")
    (placement,) = code_blocks(SSH_SECTION, "text")

    first, *_ = [run_block(bed, block) for block in code_blocks(SSH_SECTION, "sh")]

    assert placement in first
    assert first.count("host-a runs more devices than the f = 3") == 1
    assert len(list(home.glob("out/*/logs/*.log"))) == 3 * 4  # runs × programs
