"""The function behind `comlad check`."""

import json
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from comlad.config.overrides import Override
from comlad.errors import ComladError, counted
from comlad_cli.check.rehearsal import Rehearsal
from comlad_cli.check.report import CheckReport
from comlad_cli.check.setup import Setup, read_setup
from comlad_cli.check.traffic import estimate_traffic
from comlad_cli.check.verdicts import judge
from comlad_cli.engines.interrupts import interrupt_on_signals


def check_script(
    script: Sequence[str],
    *,
    experiment: Path | None,
    overrides: Sequence[Override],
    device: int | None,
    devices: int | None,
    strict: bool,
    verbose: bool,
    as_json: bool,
) -> None:
    """Run a training script for a few rounds without a network, and print a report.

    Args:
        script: The script's command line; if it is empty, the experiment's `devices.command`.
        experiment: The experiment file whose settings the script receives, if any.
        overrides: The changes from --set.
        device: The script's device id (default: $COMLAD_DEVICE, or 0).
        devices: The number of devices that the script is told (default: from the experiment).
        strict: Whether a warning counts as a failure.
        verbose: Whether to show the script's output.
        as_json: Whether to print the report as JSON.

    Raises:
        ConfigError: An option or the experiment is invalid.
        ScriptError: The script has failed.
        ComladError: A check has failed. The report is printed first.
    """
    setup = read_setup(
        script, path=experiment, overrides=overrides, device=device, device_count=devices
    )
    if not as_json:
        print(_describe_setup(setup), flush=True)

    with interrupt_on_signals(), TemporaryDirectory(prefix="comlad-check-") as directory:
        initial = setup.initial or Path(directory, "initial.safetensors")
        rehearsal = Rehearsal(setup, initial, scratch=Path(directory), verbose=verbose)
        observations = rehearsal.run()
        traffic = {}
        if observations.update is not None:
            traffic = estimate_traffic(setup, initial, observations.changing_buffers)

    report = CheckReport(
        tensors=observations.tensors,
        traffic=traffic,
        seconds=observations.seconds_per_round,
        verdicts=judge(observations),
    )
    print(json.dumps(report.to_json(), indent=2) if as_json else f"\n{report.to_text()}\n")

    failing = ("failed", "warning") if strict else ("failed",)
    if failures := sum(verdict.status in failing for verdict in report.verdicts):
        sys.stdout.flush()
        raise ComladError(f"{counted(failures, 'check')} failed")
    if not as_json:
        print("No check failed.")


def _describe_setup(setup: Setup) -> str:
    role = f"device {setup.device} of {setup.experiment.devices.count}"
    weights = "its own weights" if setup.initial is None else setup.initial.name
    return (
        f"Checking `{shlex.join(setup.command)}` as {role}, starting from {weights}\n"
        "Later rounds perturb the weights slightly."
    )
