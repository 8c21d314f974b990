"""Check that the working tree computes exactly the same results as a commit.

    make same-results COMMIT=main

Both versions compute the runs of `recorded_runs.py` and every pair of features, on this machine
and with the same libraries. Their models must agree bit for bit, and their byte totals exactly.
"""

import argparse
import hashlib
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import ZipFile

from support.paths import ROOT


def compare(commit: str) -> int:
    """Print the runs whose results differ, and return the exit status."""
    with TemporaryDirectory() as scratch, ThreadPoolExecutor() as threads:
        packages = install_commit(commit, Path(scratch))
        before, after = threads.map(compute_results, [packages, None])

    different = [name for name in after if before[name] != after[name]]
    for name in different:
        print(f"{name}\n  {commit}: {before[name]}\n  working tree: {after[name]}")
    print(f"{len(different)} of {len(after)} runs differ from {commit}")
    return 1 if different else 0


def install_commit(commit: str, scratch: Path) -> Path:
    """Build a commit's wheel in `scratch`, and return the directory with its packages."""
    source = scratch / "source"
    source.mkdir()
    try:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    except subprocess.CalledProcessError:
        sys.exit(f"cannot read the commit {commit}; choose one from git log")
    subprocess.run(["tar", "-x"], cwd=source, input=archive, check=True)

    # protoc finds its plugins through PATH.
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel"]
    environment = os.environ | {"PATH": path}
    subprocess.run(build, cwd=source, env=environment, stdout=subprocess.DEVNULL, check=True)

    packages = scratch / "packages"
    (wheel,) = source.glob("dist/*.whl")
    with ZipFile(wheel) as files:
        files.extractall(packages)
    return packages


def compute_results(packages: Path | None) -> dict[str, str]:
    """Describe each run's result, computed by the comlad in `packages` or by the installed one."""
    search_path = [ROOT / "tests"] if packages is None else [ROOT / "tests", packages]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, search_path))}
    command = [sys.executable, "-m", "support.tools.same_results", "--print"]
    output = json.loads(subprocess.check_output(command, env=environment))

    # Otherwise, the comparison might pass because both sides ran the same code.
    assert Path(output["package"]).is_relative_to((packages or ROOT).resolve()), output["package"]
    return dict(output["results"])


def print_results() -> None:
    import comlad
    from support.tools.recorded_runs import pair_runs, run_all, single_runs

    results = {}
    for name, result in run_all(single_runs() | pair_runs()):
        if isinstance(result, str):
            results[name] = str(result)
        else:
            digest = hashlib.sha256(result.model.tobytes()).hexdigest()
            results[name] = f"model {digest[:16]}, bytes {result.byte_totals}"
    json.dump({"package": str(Path(comlad.__file__).resolve()), "results": results}, sys.stdout)


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare the results with those of a commit.")
    parser.add_argument("commit", nargs="?", default="HEAD")
    parser.add_argument("--print", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.print:
        print_results()
    else:
        sys.exit(compare(arguments.commit))


if __name__ == "__main__":
    main()
