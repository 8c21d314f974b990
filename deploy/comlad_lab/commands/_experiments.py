"""Commands that run experiments or describe them: demo, run, reproduce, bandwidth, report, list."""

import json
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from comlad.config import add_change_options
from comlad.errors import ConfigError

_DEVICE_DATA = (
    'the devices\' own data, if the experiment has data = "devices": such as '
    "hospital-{device}.csv, with {device} in place of the id"
)


# Which every command has.
_COMMON = ("run", "log_level")

_TRACKERS = ("tensorboard", "mlflow", "wandb")


def require_packages(*modules: str) -> None:
    """Raise ConfigError unless these modules of the extra `lab` are installed."""
    packages = {"sklearn": "scikit-learn"}
    if missing := [packages.get(name, name) for name in modules if find_spec(name) is None]:
        raise ConfigError(f"needs {' and '.join(missing)}: pip install 'comlad[lab]'")


def _own(options: Namespace) -> dict[str, Any]:
    """The options of the command itself, for a function whose parameters have their names."""
    return {name: value for name, value in vars(options).items() if name not in _COMMON}


def add_demo(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "demo",
        help="compare four defences against three Byzantine devices",
        description="Train on handwritten digits with a server and ten device processes, three of "
        "them Byzantine, once with each of four defences. Prints and writes tables and figures.",
    )
    add = parser.add_argument
    text = "directory for the results (default: %(default)s)"
    add("--out", type=Path, default=Path("out/demo"), metavar="DIR", help=text)
    text = "rounds of each method (default: %(default)s)"
    add("--rounds", type=int, default=300, metavar="T", help=text)
    text = "seed of all random draws (default: %(default)s)"
    add("--seed", type=int, default=0, metavar="S", help=text)
    text = "do not show the runs in browsers of this machine"
    add("--no-page", dest="has_page", action="store_false", help=text)
    text = "print the summary as JSON"
    add("--json", dest="as_json", action="store_true", help=text)
    parser.set_defaults(run=_demo)


def _demo(options: Namespace) -> None:
    require_packages("matplotlib", "rich", "scipy", "sklearn")
    from comlad_lab.study.shipped.demo import demo

    demo(**_own(options))


def add_run(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "run",
        help="run an experiment file",
        description="Run an experiment and write summary.json, rounds.jsonl, model.npy and the "
        "resolved experiment.toml to a directory.",
    )
    add = parser.add_argument
    add("experiment", type=Path, metavar="EXPERIMENT.toml", help="the experiment file")
    add(
        "--engine",
        choices=["processes", "inprocess"],
        default="processes",
        help="processes: a server process and device processes over gRPC; "
        "inprocess: all in this process, to the same model (default: %(default)s)",
    )
    text = "devices in a process (default: %(default)s)"
    add("--per-process", type=int, default=1, metavar="M", help=text)
    add_change_options(parser)
    add("--data", metavar="DATA", help=_DEVICE_DATA)
    text = "let honest devices hold out a part of --data and report loss and accuracy on it"
    add("--report", action="store_true", help=text)
    text = "output directory (default: out/NAME, or out/NAME-2 and so on if that has results)"
    add("--out", type=Path, metavar="DIR", help=text)
    add("--overwrite", action="store_true", help="replace the results in --out")
    text = "resume the run in --out from its last checkpoint, if it has one"
    add("--resume", action="store_true", help=text)
    add("--resume-from", type=Path, metavar="FILE", help="resume from this checkpoint")
    text = "rounds between two checkpoints (default: %(default)s)"
    add("--checkpoint-every", type=int, default=50, metavar="K", help=text)
    add(
        "--replay",
        type=Path,
        metavar="ROUNDS.jsonl",
        help="repeat a networked run with its missing and rejected replies, from its rounds.jsonl; "
        "with --engine inprocess",
    )
    text = "show the run in this program while it is in progress, as comlad track does"
    add("--track", choices=_TRACKERS, help=text)
    text = "show the run in a browser while it is in progress; the file page.html stays"
    add("--open", action="store_true", help=text)
    add("--json", action="store_true", help="print the summary as JSON")
    parser.set_defaults(run=_run)


def _run(options: Namespace) -> None:
    from comlad_lab.run import CheckpointOptions, run_file

    run_file(
        options.experiment,
        engine=options.engine,
        per_process=options.per_process,
        assignments=options.set,
        data=options.data,
        report=options.report,
        out=options.out,
        as_json=options.json,
        participation=options.replay,
        checkpoint_options=CheckpointOptions(
            resume=options.resume or options.resume_from is not None,
            resume_from=options.resume_from,
            every=options.checkpoint_every,
        ),
        track=options.track,
        in_browser=options.open,
        overwrite=options.overwrite,
    )


def add_study(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "study",
        help="compare experiments over seeds: a table and figures",
        description="Run an experiment, varied along the axes of a study file, with several seeds. "
        "Writes a table (Markdown, LaTeX, CSV), figures, all results (CSV, JSON) and a page. "
        "Finished runs are kept and not repeated. With directories of finished runs, tabulates "
        "these.",
    )
    add = parser.add_argument
    text = "study files, also those that come with comlad, such as fig4.toml; or directories"
    add("study", nargs="+", type=Path, metavar="STUDY.toml", help=text)
    text = "directory for the results (default: out/ and the study's name, or out/comparison)"
    add("--out", type=Path, metavar="DIR", help=text)
    text = "runs at a time (default: as many as there are cores)"
    add("--jobs", type=int, metavar="N", help=text)
    text = "run on the workers of the Dask cluster with this scheduler"
    add("--on", metavar="dask://HOST:PORT", help=text)
    text = "only the I-th of N parts, for one of N machines that share --out"
    add("--shard", metavar="I/N", help=text)
    add("--dry-run", action="store_true", help="list the runs without running them")
    add_change_options(parser, "It applies before the axes")
    add("--seeds", type=int, metavar="K", help="number of seeds (default: as in the file)")
    text = "where the runs are computed: in one process each, or in processes that communicate "
    text += "(default: as in the file)"
    add("--engine", choices=["inprocess", "processes"], help=text)
    add("--pdf", action="store_true", help="write the figures as PDF, too")
    add("--json", action="store_true", help="print the results as JSON")
    parser.set_defaults(run=_study)


def _study(options: Namespace) -> None:
    require_packages("matplotlib", "rich", "scipy")
    from comlad_lab.study import Changes, RunOptions, run_study, tabulate_runs
    from comlad_lab.study.shipped import find_study

    if all(path.is_dir() for path in options.study):
        tabulate_runs(options.study, options.out, options.json, options.pdf)
        return
    for path in options.study:
        out = options.out
        if out is not None and len(options.study) > 1:
            out = out / path.stem
        run_study(
            find_study(path),
            Changes(options.set, options.seeds, options.engine, pdf=options.pdf),
            RunOptions(options.jobs, options.on, options.shard),
            out=out,
            dry_run=options.dry_run,
            as_json=options.json,
        )


def add_reproduce(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "reproduce",
        help="compute the figures of two papers and check their claims",
        description="Compute figures of the LAD paper or the experiments of the Byz-DM21 paper, "
        "and check the papers' claims. Writes figN.csv, figN.png, figN.json, reproduction.md and a "
        "directory for each study. Runs stored by an earlier call are reused.",
    )
    add = parser.add_argument
    text = "fig2, fig3, fig4, fig5 or fig6 of the LAD paper, dm21 for the Byz-DM21 paper, or all"
    add("figures", nargs="+", metavar="FIGURE", help=text)
    text = "rounds (default: 5000, for dm21 800 or, with --full, 5000)"
    add("--rounds", type=int, metavar="T", help=text)
    text = "number of seeds (default: 5, for dm21 3 or, with --full, 5)"
    add("--seeds", type=int, metavar="K", help=text)
    text = "directory for the results (default: %(default)s)"
    add("--out", type=Path, default=Path("out/reproduction"), metavar="DIR", help=text)
    text = "runs at a time (default: as many as there are cores)"
    add("--jobs", "--workers", type=int, metavar="N", help=text)
    add("--extras", action="store_true", help="add curves that the paper does not have")
    text = "run dm21 with all aggregators and compressors; takes hours"
    add("--full", action="store_true", help=text)
    text = "print the results as JSON"
    add("--json", dest="as_json", action="store_true", help=text)
    parser.set_defaults(run=_reproduce)


def _reproduce(options: Namespace) -> None:
    require_packages("matplotlib", "rich", "scipy", "sklearn")
    from comlad_lab.study.shipped.reproduce import reproduce

    reproduce(**_own(options))


def add_bandwidth(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "bandwidth",
        help="compare the bytes that methods send, and their speed on slow links",
        description="Run several methods with a server and device processes, and compare: bytes "
        "per round and device at each layer, bits per parameter and their lower bound, loss after "
        "equal rounds and at equal bytes; with --uplink or --downlink the time to a target loss on "
        "links of that rate. Default: a standard set of methods on handwritten digits, or on slow "
        "links on a quadratic problem with 100 000 parameters. Writes the tables and figures of a "
        "study.",
    )
    add = parser.add_argument
    text = "an experiment file for each method"
    add("files", nargs="*", type=Path, metavar="EXPERIMENT.toml", help=text)
    text = "directory for the results (default: %(default)s)"
    add("--out", type=Path, default=Path("out/bandwidth"), metavar="DIR", help=text)
    text = "rounds of every method (default: as in the files, else 300 or, on slow links, 20)"
    add("--rounds", type=int, metavar="T", help=text)
    text = "seed of every method (default: as in the files, else 0)"
    add("--seed", type=int, metavar="S", help=text)
    add(
        "--uplink",
        dest="uplinks",
        action="extend",
        type=lambda rates: rates.split(","),
        default=[],
        metavar="RATE[,RATE]...",
        help="limit the link from each device to the server, for instance to 10mbit; several "
        "rates are tried one after the other; needs Linux and root",
    )
    text = "limit the links from the server; needs Linux and root"
    add("--downlink", metavar="RATE", help=text)
    add(
        "--target",
        type=float,
        metavar="LOSS",
        help="loss at which the time on slow links is taken (default: the highest final loss of "
        "the methods that lower it)",
    )
    add(
        "--namespaces",
        action="store_true",
        help="run server and devices in network namespaces to count bytes at the link layer; needs "
        "Linux and root",
    )
    text = "print the results as JSON"
    add("--json", dest="as_json", action="store_true", help=text)
    parser.set_defaults(run=_bandwidth)


def _bandwidth(options: Namespace) -> None:
    require_packages("matplotlib", "rich", "scipy")
    from comlad_lab.study.shipped.bandwidth import bandwidth

    bandwidth(**_own(options))


def add_verify(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "verify",
        help="check the record and the evidence of an audited run",
        description="Check that the record of the audited run in DIR is unchanged, and compute the "
        "reply of each device that was caught again. Exits with 1 if a check fails.",
    )
    parser.add_argument("directory", type=Path, metavar="DIR", help="the run's directory")
    text = "also repeat the run, and check all replies of at least K random rounds"
    parser.add_argument("--rounds", type=int, default=0, metavar="K", help=text)
    parser.set_defaults(run=_verify)


def _verify(options: Namespace) -> None:
    from comlad_lab.verify import verify

    for line in verify(options.directory, options.rounds):
        print(line, flush=True)


def add_report(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "report",
        help="summarise a finished run in tables and a page",
        description="Summarise the run in DIR: loss and accuracy, bytes of each device by layer, "
        "missing, rejected and stray replies. Writes report.txt, report.json and page.html, which "
        "shows the run and its curves in a browser.",
    )
    add = parser.add_argument
    add("directory", type=Path, metavar="DIR", help="the run's directory")
    text = "directory for the report (default: the run's)"
    add("--out", type=Path, metavar="DIR", help=text)
    text = "wait this long for the run to end (default: not at all)"
    add("--wait", type=float, default=0.0, metavar="SECONDS", help=text)
    add(
        "--replay",
        action="store_true",
        help="repeat the run in this process, without a network but with the same missing and "
        "rejected replies; exit status 1 if the model differs",
    )
    add("--data", metavar="DATA", help=f"with --replay: {_DEVICE_DATA}")
    add("--json", action="store_true", help="print the report as JSON")
    parser.set_defaults(run=_report)


def _report(options: Namespace) -> None:
    require_packages("rich")
    from comlad_lab.view.report import report

    report(
        options.directory,
        options.out,
        wait_s=options.wait,
        replay=options.replay,
        data=options.data,
        as_json=options.json,
    )


def add_track(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "track",
        help="show runs in TensorBoard, MLflow or Weights & Biases",
        description="Write metrics, bytes and seconds of runs, with the keys of their experiments, "
        "to TensorBoard, MLflow or Weights & Biases; of a study each run, with its labels. For "
        "TensorBoard, a file goes to each run's directory: tensorboard --logdir out shows all.",
    )
    add = parser.add_argument
    text = "the directory of a run or of a study"
    add("directory", nargs="+", type=Path, metavar="DIR", help=text)
    text = "the program (default: %(default)s)"
    add("--to", choices=_TRACKERS, default="tensorboard", help=text)
    text = "wait for further rounds of a run in progress until it ends"
    add("--follow", action="store_true", help=text)
    parser.set_defaults(run=_track)


def _track(options: Namespace) -> None:
    from comlad_lab.view.track import track

    track(options.directory, options.to, options.follow)


def add_page(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "page",
        help="show runs in a browser",
        description="Serve a page with all runs below a directory, finished or in progress, until "
        "Ctrl-C.",
    )
    add = parser.add_argument
    text = "directory of a run or of several (default: %(default)s)"
    add("directory", nargs="?", type=Path, default=Path("out"), metavar="DIR", help=text)
    text = "address of the page (default: port 8080 of this machine, or a free one); on any but a "
    text += "loopback address the URL has a token"
    add("--listen", metavar="HOST:PORT", help=text)
    add("--open", action="store_true", help="open the page in a browser")
    parser.set_defaults(run=_page)


def _page(options: Namespace) -> None:
    from comlad_lab.view.browser import show_runs

    show_runs(options.directory, options.listen, options.open)


def add_list(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "list",
        help="list the parts that an experiment can have",
        description="List every problem, coding, estimator, compressor, attack, rule and step "
        "with its parameters, including those of other installed packages.",
    )
    text = "list only this family, for instance aggregators"
    parser.add_argument("family", nargs="?", metavar="FAMILY", help=text)
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--json", action="store_true", help="print the list as JSON")
    text = "print the page docs/algorithms.md"
    form.add_argument("--markdown", action="store_true", help=text)
    parser.set_defaults(run=_list)


def _list(options: Namespace) -> None:
    from comlad.config import require
    from comlad_lab.listing import describe_parts, parts_page, print_parts

    if options.markdown:
        require(options.family is None, "--markdown", options.family, "writes all families")
        print(parts_page(), end="")
    elif options.json:
        print(json.dumps(describe_parts(options.family), indent=2))
    else:
        print_parts(options.family)
