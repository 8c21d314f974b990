"""The commands that inspect runs, components and options, such as report, verify and list."""

from pathlib import Path

from comlad_lab.commands._command import JSON, TRACKERS, Command, flag, option

_RUN = option("directory", "DIR", "output directory of the run", type=Path)

REPORT = Command(
    "report",
    "comlad_lab.view.report:report",
    "summarize a finished run",
    "Summarize a run: its metrics, each device's traffic by layer, and missing, rejected and "
    "stray (late or duplicate) replies. Writes report.txt, report.json and a dashboard, page.html.",
    [
        _RUN,
        option("--out", "DIR", "output directory (default: the run's directory)", type=Path),
        option("--wait", "SECONDS", "time to wait for the run to end", type=float, default=0),
        flag("--replay", "replay the run in one process; exit with status 1 if the model differs"),
        option("--data", "DATA", "local data for --replay, such as hospital-{device}.csv"),
        JSON,
    ],
    packages=["rich"],
)

VERIFY = Command(
    "verify",
    "comlad_lab.verify:verify",
    "verify the log and findings of an audited run",
    "Check that the log of an audited run is unmodified, and recompute the update of each "
    "device that failed an audit. Exits with status 1 if a check fails.",
    [
        _RUN,
        option(
            "--rounds",
            "K",
            "also replay the run and check all updates of at least K random rounds",
            type=int,
            default=0,
        ),
    ],
)

PAGE = Command(
    "page",
    "comlad_lab.view.browser:show_runs",
    "show runs in the dashboard",
    "Serve a dashboard with all finished and ongoing runs under a directory, until Ctrl-C. On a "
    "non-loopback address, the URL contains an access token.",
    [
        option("directory", "DIR", "directory of runs", nargs="?", type=Path, default=Path("out")),
        option("--listen", "HOST:PORT", "address (default: 127.0.0.1:8080, or a free port)"),
        flag("--open", "open the dashboard in a browser", "in_browser"),
    ],
)

TRACK = Command(
    "track",
    "comlad_lab.view.track:track",
    "log runs to TensorBoard, MLflow or Weights & Biases",
    "Log the metrics, traffic, timing and settings of runs or whole studies to a tracker. "
    "TensorBoard files are written to each run's directory; view them with tensorboard "
    "--logdir out.",
    [
        option("directories", "DIR", "output directory of a run or study", nargs="+", type=Path),
        option("--to", None, "the tracker", dest="kind", choices=TRACKERS, default="tensorboard"),
        flag("--follow", "keep logging an ongoing run until it ends"),
    ],
)

WATCH = Command(
    "watch",
    "comlad_lab.view.watch:watch",
    "show the live status of a server",
    "Show the progress, traffic and devices of a running server until the run ends. Reconnects if "
    "the connection is lost.",
    [
        option("server", "HOST:PORT", "server address"),
        option("--keys", "DIR", "directory with the watcher's key and certificate", type=Path),
        flag("--insecure", "connect to a remote server without TLS"),
        flag("--once", "show one status and exit; fails if there is no answer within 5 seconds"),
        JSON,
    ],
)

LIST = Command(
    "list",
    "comlad_lab.listing:list_components",
    "list the available components",
    "List every problem, coding, estimator, compressor, attack, aggregator and server optimizer "
    "with its parameters, including those from other installed packages, and the link profiles.",
    [
        option("family", "FAMILY", "list only this family, such as aggregators", nargs="?"),
        JSON,
        flag("--markdown", "print the reference page docs/reference/algorithms.md"),
    ],
)

COMPLETION = Command(
    "completion",
    "comlad_lab.cli:completion_script",
    "print a script for tab completion",
    'Print a completion script. For bash, add eval "$(comlad completion bash)" to ~/.bashrc.',
    [option("shell", None, "the shell", choices=("bash", "zsh", "tcsh"))],
    packages=("shtab",),
)
