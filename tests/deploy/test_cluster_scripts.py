"""The image's scripts and the health checks use only options that exist."""

import re
import shlex
from pathlib import Path

import pytest
import yaml
from command_lines import commands_in, options_of, unknown_options

DEPLOY = Path(__file__).parent.parent.parent / "deploy"
WITHOUT_OUR_PROGRAMS = ("cluster-files", "cluster-script")
SCRIPTS = sorted(x for x in DEPLOY.glob("docker/bin/*") if x.name not in WITHOUT_OUR_PROGRAMS)


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name)
def test_scripts_use_existing_options(script: Path) -> None:
    text = script.read_text("utf-8").replace("\\\n", " ")
    commands = list(commands_in(text))
    programs = [command[: 1 + (command[0] == "comlad")] for command in commands]
    known = {option for program in programs for option in options_of(*program)}
    # `set -- OPTIONS` collects options of a program that is started below.
    collected = re.findall(r"^\s*set -- (.*)$", text, re.MULTILINE)

    assert commands
    for command in commands:
        assert not unknown_options(command), command
    for line in collected:
        assert set(re.findall(r"--[a-z][a-z-]*", line)) <= known


def test_health_checks_use_existing_options() -> None:
    services = yaml.safe_load((DEPLOY / "compose" / "compose.yaml").read_text("utf-8"))["services"]
    checks = [service["healthcheck"] for service in services.values() if "healthcheck" in service]
    commands = [command for check in checks for command in commands_in(shlex.join(check["test"]))]

    assert commands
    for command in commands:
        assert not unknown_options(command), command
