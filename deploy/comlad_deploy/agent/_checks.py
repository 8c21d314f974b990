"""Check before a run that a host has the packages, programs and data that comlad does not send."""

import asyncio
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import metadata
from subprocess import DEVNULL, PIPE

from comlad.problems.datasets import NAMED, source_files


async def import_modules(
    modules: Sequence[str], variables: Mapping[str, str]
) -> tuple[str, dict[str, str]]:
    """Import modules in a separate process, which has these additional environment variables.

    Returns:
        The last line of the error, or "" if there is none, and the versions that are known.
    """
    if not modules:
        return "", {}

    process = await asyncio.create_subprocess_exec(
        *[sys.executable, "-P", "-c", f"import {', '.join(modules)}"],
        stdin=DEVNULL,
        stdout=DEVNULL,
        stderr=PIPE,
        env={**os.environ, **variables},
    )
    _, output = await process.communicate()
    if process.returncode != 0:
        last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
        return last_line or f"exit status {process.returncode}", {}

    versions = {}
    for module in modules:
        with suppress(metadata.PackageNotFoundError):
            versions[module] = metadata.version(module)
    return "", versions


def missing_programs(programs: Sequence[str]) -> list[str]:
    return [program for program in programs if shutil.which(program) is None]


def missing_data(sources: Sequence[str]) -> list[str]:
    return [source for source in sources if source not in NAMED and not source_files(source)]
