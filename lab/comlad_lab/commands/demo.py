"""`comlad demo`: run demo.toml with a short introduction and the dashboard."""

from pathlib import Path
from textwrap import fill

from comlad.config import require
from comlad.system.portability import require_posix
from comlad_lab.commands.dashboard import local_dashboard
from comlad_lab.study import Changes, Runner, RunOptions, finish_study, study_file
from comlad_server.dashboard import write_dashboard


def demo(out: Path, rounds: int, seed: int, as_json: bool, dashboard: bool) -> None:
    """Run the demo study; with `dashboard`, show its runs live and save the dashboard in `out`."""
    require_posix("comlad demo", "run comlad study demo.toml --engine inprocess instead")
    require(1 <= rounds < 2**32, "--rounds", rounds, "must be between 1 and 2^32 − 1")
    study = Changes([f"rounds={rounds}"], seed=seed).read(study_file("demo"))
    options = RunOptions(keep_runs=True)

    if not as_json:
        introduction = " ".join(study.text.split())
        text = f"{introduction} {rounds} rounds per method, seed {seed}."
        print(f"{fill(text, 80)}\n", flush=True)
    if as_json or not dashboard:
        finish_study(study, options, out, as_json=as_json, command="comlad demo")
        return

    live_dashboard = local_dashboard()
    with live_dashboard.served(None, out):
        print(f"Watch the runs at {live_dashboard.url}\n", flush=True)
        finish_study(study, options, out, as_json=as_json, command="comlad demo")

    jobs = Runner(study, out, options).jobs
    runs = [job.out for job in jobs if job.out and (job.out / "summary.json").exists()]
    if runs:
        *others, best = runs  # demo.toml lists the best method last
        print(f"dashboard saved as {write_dashboard(best, *others, out=out)}")
