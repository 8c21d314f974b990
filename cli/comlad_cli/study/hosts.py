"""Run the devices of a study on SSH hosts: `comlad study --hosts` and `comlad bandwidth --hosts`.

Each run is a `comlad run --hosts` of its own. The hosts are checked and get their software before
the first run, so a lack of usable hosts gives one error instead of a failure in every run.
"""

import sys
from collections.abc import Sequence
from pathlib import Path

from comlad.errors import Notice, counted
from comlad_cli.engines.interrupts import run_until_signal
from comlad_cli.study.workers import RunJob


def prepare_hosts(jobs: Sequence[RunJob]) -> int:
    """Check the hosts, install the software, and show which devices will run where.

    Jobs that need the same from the hosts share one check.

    Returns:
        The number of bytes that were sent to all hosts together.

    Raises:
        ConfigError: Too few hosts are usable, or a job cannot run on hosts.
    """
    from comlad_deploy.hosts.run import check_hosts  # most studies need not load cryptography

    uploaded_bytes = 0
    checked = set()
    for job in jobs:
        needs = _needs_of(job)
        if needs in checked:
            continue
        try:
            prepared = job.prepare()
        except Exception:  # the run itself reports this as its failure
            continue

        print("preparing the hosts", file=sys.stderr, flush=True)
        uploaded_bytes += run_until_signal(check_hosts(prepared, job.hosts))
        checked.add(needs)
    return uploaded_bytes


def check_experiments(jobs: Sequence[RunJob]) -> None:
    """Raise ConfigError if a job emulates its links. This contacts no host, so dry runs use it."""
    from comlad_deploy.hosts.plan import (
        require_real_links,  # most studies need not load cryptography
    )

    for job in jobs:
        require_real_links(job.experiment())


def reuse_warning(count: int, cache_directory: Path) -> Notice:
    """The warning for a study that takes this many runs on hosts from its cache.

    Warns:
        host-runs-reused: The study reuses earlier runs on --hosts, whose links, load and data may
            have changed.
            Fix: To measure again, delete the directory that the message names.
    """
    runs = counted(count, "earlier run")
    problem = f"reusing {runs}, although the hosts' links, load and data may have changed"
    return Notice("host-runs-reused", f"{problem}; to measure again, delete {cache_directory}")


def _needs_of(job: RunJob) -> tuple[object, ...]:
    """The settings that determine the hosts' shares of the devices, and their software."""
    experiment = job.experiment()
    devices = experiment.devices
    problem_kind = job.tables.get("problem", {}).get("kind")
    attack_command = tuple(job.tables.get("attack", {}).get("command", ()))
    optimizer = experiment.local.optimizer
    modules = () if optimizer is None else optimizer.MODULES
    shares = (devices.count, devices.tolerated)
    return shares, devices.command, devices.files, attack_command, problem_kind, modules
