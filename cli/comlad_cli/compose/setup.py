"""Check a cluster's settings, and prepare its volumes before any other container starts."""

import json
import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from comlad.algorithms.attacks import runs_program
from comlad.arrays.tensor_files import files_of_model
from comlad.config.saved import INITIAL_FILE, RESOLVED_FILE
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.experiment.toml_tables import code_directories
from comlad.problems import runs_scripts
from comlad.system.files import write_file
from comlad_cli.compose.baselines import plan_baselines
from comlad_cli.compose.cli import run_comlad
from comlad_cli.compose.files import share_metrics_settings
from comlad_cli.compose.plan import Plan, load_data, read_plan
from comlad_cli.compose.programs import check_attack, check_script
from comlad_cli.compose.server import ABSENCE_LIMIT_S, SERVER_ADDRESS
from comlad_cli.compose.volumes import Variables, Volumes, set_aside
from comlad_deploy.compose_file import AttackerServices, compose_file
from comlad_deploy.launch import DeviceLaunch, attacker_ids, container_placement, device_launch
from comlad_deploy.mirror import MODEL_BYTES, mirror_project
from comlad_deploy.script_model import save_script_model
from comlad_device.launcher.process import ScriptError
from comlad_server.records.reader import parse_summary
from comlad_server.setup.description import describe_run
from comlad_server.storage.output_directory import resumed_experiment
from comlad_server.storage.result_files import keep_script_model, write_experiment_file

_USER = 10001  # the programs run as this user; only the owner can read a key
_SCRIPT_NOTE = (
    "(this start of the script has no network, and only the packages of EXTRAS and PACKAGES)"
)


def print_compose_file(volumes: Volumes, variables: Variables) -> None:
    """Check the settings, describe them on stderr, and print a Compose file for them."""
    plan = read_plan(volumes, variables)
    if plan.image is None:
        check_attack(plan)
    check_script(plan)
    with _with_script_model(plan, volumes) as complete:
        _check_and_describe(complete, volumes, variables)

    text = compose_file(
        plan.experiment.devices.count,
        attackers=_attacker_services(plan, volumes),
    )
    print(text, end="")


def check_attacker_image(volumes: Volumes, variables: Variables) -> None:
    """Raise ConfigError if this image, which is ATTACKER_IMAGE, lacks the attack's program.

    That image is not trusted, so this check runs with the permissions of an attacker. It is
    skipped if these do not suffice to read the experiment.
    """
    try:
        plan = read_plan(volumes, variables)
    except ConfigError, OSError:
        return
    check_attack(plan)


def set_up(volumes: Volumes, variables: Variables, service_count: str, checked: str = "") -> None:
    """Check the settings, and write the plan and the keys.

    Args:
        service_count: The number of device services in the Compose file.
        checked: "checked" if `print_compose_file` has generated that file for these settings.
    """
    os.umask(0o022)
    plan = read_plan(volumes, variables)
    device_count = plan.experiment.devices.count
    if device_count != int(service_count):
        problem = f"the experiment has {device_count} devices, but the Compose file has"
        fix = f"set DEVICES={service_count}, or use make cluster-demo, which adapts the file"
        raise ConfigError(f"{problem} {service_count}; {fix}", code="conflict")
    if not checked:
        check_attack(plan)
        check_script(plan)

    _set_aside_finished_run(volumes)
    plan = replace(plan, experiment=resumed_experiment(plan.experiment, volumes.results))
    with _with_script_model(plan, volumes) as complete:
        if not checked:
            _check_and_describe(complete, volumes, variables)
        _write_plan(complete, volumes)

    share_metrics_settings(volumes)
    run_comlad("keys", str(volumes.keys), f"--devices={device_count}")
    for directory in volumes.keys.iterdir():
        if directory.name in ("server", "watcher") or directory.name.startswith("device-"):
            for path in (directory, *directory.iterdir()):
                os.chown(path, _USER, _USER)


@contextmanager
def _with_script_model(plan: Plan, volumes: Volumes) -> Iterator[Plan]:
    """Yield the plan with its script's model if it needs one. The script runs in a mirror."""
    experiment = plan.experiment
    if not experiment.needs_script_model:
        yield plan
        return

    volumes.plan.mkdir(exist_ok=True)
    with TemporaryDirectory(dir=volumes.plan) as scratch:  # /tmp is in memory
        directory = mirror_project(Path(str(experiment.devices.directory)), Path(scratch, "work"))
        mirrored = experiment.with_device_keys(directory=str(directory))
        path = Path(scratch, INITIAL_FILE)
        try:
            save_script_model(mirrored, path, variables={"HOME": scratch})
        except ScriptError as error:
            raise ScriptError(f"{error}\n{_SCRIPT_NOTE}") from error
        yield replace(plan, experiment=replace(experiment, script_model=path))


def _check_and_describe(plan: Plan, volumes: Volumes, variables: Variables) -> None:
    """Load the data, and print the settings. The server logs the warnings about them."""
    prepared = load_data(plan)

    lines = plan.describe()
    lines += [f"  {line.text}" for line in describe_run(prepared)]
    print(volumes.with_host_paths("\n".join(lines), variables), file=sys.stderr)


def _set_aside_finished_run(volumes: Volumes) -> None:
    """Move a run that cannot be resumed to earlier-N. The server resumes any other run."""
    results = volumes.results
    volumes.outcome.unlink(missing_ok=True)
    summary = parse_summary(results)
    if summary is None or not summary.has_judged_model:
        return

    files = [path for path in results.iterdir() if not path.name.startswith(("earlier-", "lost+"))]
    set_aside(files, results)


def _write_plan(plan: Plan, volumes: Volumes) -> None:
    keep_script_model(volumes.plan, plan.experiment)
    write_experiment_file(volumes.plan, plan.experiment)
    volumes.server_lock.touch()
    plan_baselines(volumes, plan.experiment, has_attacker_image=plan.image is not None)
    for_report = {"has_attacker_image": plan.image is not None}
    write_file(volumes.plan / "report.json", json.dumps(for_report))

    for device in range(plan.experiment.devices.count):
        script = _start_script(plan, volumes, device)
        write_file(volumes.plan / f"device-{device}.sh", script)


def _start_script(plan: Plan, volumes: Volumes, device: int) -> str:
    """The shell script that runs a device."""
    if not plan.experiment.devices.is_member(device):
        return f"echo device {device} is retired\n"

    launch = _launch(plan, volumes, device)
    lines = ["set -e"]
    if launch.has_script:
        lines.append(f"export {MODEL_BYTES}={_model_bytes(plan.experiment)}")
    if launch.program is None:
        lines += ["cluster wait", shlex.join(["cd", plan.attack_directory])]
    lines += launch.shell_lines()
    return "\n".join(lines) + "\n"


def _model_bytes(experiment: Experiment) -> int:
    """The size of the initial model's files, in an experiment with scripts."""
    problem = experiment.loadable_problem
    assert runs_scripts(problem)
    return sum(path.stat().st_size for path in files_of_model(Path(problem.initial)))


def _launch(plan: Plan, volumes: Volumes, device: int) -> DeviceLaunch:
    experiment = plan.experiment
    placement = container_placement(
        server=SERVER_ADDRESS,
        experiment_file=str(volumes.plan / RESOLVED_FILE),
        code=[str(directory) for directory in code_directories(experiment)],
        script_directory=str(experiment.devices.directory),
        options=[f"--connect-timeout={ABSENCE_LIMIT_S}", "--log-level=warning"],
    )
    return device_launch(experiment, [device], placement)


def _attacker_services(plan: Plan, volumes: Volumes) -> AttackerServices:
    ids = attacker_ids(plan.experiment)
    is_external = isinstance(plan.experiment.attack, ExternalAttack)
    launches = {}
    if is_external and plan.image is not None:
        launches = {device: _launch(plan, volumes, device) for device in ids}

    return AttackerServices(
        ids,
        is_untrusted=is_external or runs_program(plan.experiment.attack),
        image=None if plan.image is None else plan.image.name,
        launches=launches,
        directory=plan.attack_directory,
    )
