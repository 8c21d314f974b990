"""`comlad demo`: run demo.toml with the dashboard, and print only its main table."""

from contextlib import ExitStack
from pathlib import Path

from comlad.config import require
from comlad.system.portability import require_posix
from comlad_lab.commands.dashboard import local_dashboard
from comlad_lab.study import (
    Changes,
    Runner,
    RunOptions,
    Study,
    complete_study,
    report_results,
    study_file,
)
from comlad_server.dashboard import write_dashboard

# These texts fit a terminal with 80 columns.
_INTRODUCTION = (
    "Training five methods on non-IID handwritten digits, with ten device processes.\n"
    "Three devices attack: they send −2 times their update."
)
_CAPTION = (
    "Test accuracy after {rounds} rounds, seed {seed}. *: best. Bytes: payload per round and\n"
    "device. Saving: compared with float32, without the one-time setup bytes."
)


def demo(out: Path, rounds: int, seed: int, as_json: bool, dashboard: bool) -> None:
    """Run the demo study; with `dashboard`, show its runs live and save the dashboard in `out`."""
    require_posix("comlad demo", "run comlad study demo.toml --engine inprocess instead")
    require(1 <= rounds < 2**32, "--rounds", rounds, "must be between 1 and 2^32 − 1")
    study = Changes([f"rounds={rounds}"], seed=seed).read(study_file("demo"))
    options = RunOptions(keep_runs=True, hidden=as_json)

    with ExitStack() as stack:
        if not as_json:
            print(_INTRODUCTION)
            if dashboard:
                live_dashboard = local_dashboard()
                stack.enter_context(live_dashboard.served(None, out))
                print(f"Watch the runs at {live_dashboard.url}")
            print(flush=True)

        # The study would warn about its undefended baseline, which is deliberate.
        results = complete_study(study, out, options, warn=False)
        caption = _CAPTION.format(rounds=rounds, seed=seed)
        report_results(results, out, as_json=as_json, command="comlad demo", brief_caption=caption)
    if as_json:
        return

    print(f"Methods, figures and bytes by protocol layer: {out / 'demo.md'}")
    if dashboard and (page := _save_dashboard(study, out, options)):
        print(f"Dashboard of the runs: {page}")
    print("Next, run your own experiment: docs/quickstart.md")


def _save_dashboard(study: Study, out: Path, options: RunOptions) -> Path | None:
    """Save the dashboard of the finished runs, if there are any, and return its path."""
    jobs = Runner(study, out, options).jobs
    runs = [job.out for job in jobs if job.out and (job.out / "summary.json").exists()]
    if not runs:
        return None
    *others, best = runs  # demo.toml lists the best method last
    return write_dashboard(best, *others, out=out)
