"""`comlad demo`: run demo.toml with a short introduction and the dashboard."""

from pathlib import Path
from textwrap import fill

from comlad.config import require
from comlad.process.portability import require_posix
from comlad_lab.study import Changes, RunOptions, study_file
from comlad_lab.study._command import finish_study
from comlad_lab.study._runner import Runner
from comlad_lab.view.browser import local_dashboard
from comlad_server.dashboard import write_dashboard


def demo(out: Path, rounds: int, seed: int, as_json: bool, dashboard: bool) -> None:
    require_posix("comlad demo", "run comlad study demo.toml --engine inprocess instead")
    require(1 <= rounds < 2**32, "--rounds", rounds, "must be between 1 and 2^32 − 1")
    study = Changes([f"rounds={rounds}"], seed=seed).read(study_file("demo"))
    options = RunOptions(keep_runs=True)
    if not as_json:
        text = f"{' '.join(study.text.split())} {rounds} rounds per method, seed {seed}."
        print(f"{fill(text, 80)}\n", flush=True)
    if as_json or not dashboard:
        finish_study(study, options, out, as_json, "comlad demo")
        return
    page = local_dashboard()
    with page.served(None, out):
        print(f"Watch the runs at {page.url}\n", flush=True)
        finish_study(study, options, out, as_json, "comlad demo")
    jobs = Runner(study, out, options).jobs
    if runs := [job.out for job in jobs if job.out and (job.out / "summary.json").exists()]:
        *others, best = runs
        print(f"dashboard saved as {write_dashboard(best, *others, out=out)}")
