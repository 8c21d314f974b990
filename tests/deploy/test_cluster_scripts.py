"""The health checks of the Compose file use only options that exist."""

import shlex

import yaml
from support.command_lines import commands_in, unknown_options
from support.paths import ROOT

DEPLOY = ROOT / "deploy"


def test_health_checks_use_existing_options() -> None:
    services = yaml.safe_load((DEPLOY / "compose" / "compose.yaml").read_text("utf-8"))["services"]
    checks = [service["healthcheck"] for service in services.values() if "healthcheck" in service]
    commands = [command for check in checks for command in commands_in(shlex.join(check["test"]))]

    assert commands
    for command in commands:
        assert not unknown_options(command), command
