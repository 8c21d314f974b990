"""The commands that train or apply models: demo, run, predict, study, reproduce and bandwidth."""

from functools import partial
from pathlib import Path

from comlad.config import add_change_options
from comlad_lab.commands._command import JSON, TRACKERS, Command, flag, option

_STUDY_PACKAGES = ("matplotlib", "rich", "scipy")
_ENGINES = ("processes", "inprocess")
_JOBS = "number of parallel runs (default: one per core)"

DEMO = Command(
    "demo",
    "comlad_lab.study.shipped.demo:demo",
    "compare five defenses under attack",
    "Train on handwritten digits with a server and ten device processes, three of which attack. "
    "Runs five defenses and writes tables and figures that compare them.",
    [
        option("--out", "DIR", "output directory", type=Path, default=Path("out/demo")),
        option("--rounds", "T", "rounds per method", type=int, default=300),
        option("--seed", "S", "random seed", type=int, default=0),
        flag("--no-page", "do not serve the dashboard", "dashboard", "store_false"),
        JSON,
    ],
    packages=(*_STUDY_PACKAGES, "sklearn"),
)

RUN = Command(
    "run",
    "comlad_lab.run:run_file",
    "run an experiment",
    "Run an experiment and write summary.json, rounds.jsonl, model.npy and the resolved "
    "experiment.toml to the output directory.",
    [
        option("path", "EXPERIMENT.toml", "experiment file", type=Path),
        option(
            "--engine",
            None,
            "run a server and device processes over gRPC, or simulate them in one process; both "
            "produce the same model",
            choices=_ENGINES,
            default="processes",
        ),
        option("--per-process", "M", "devices per process", type=int, default=1),
        add_change_options,
        option("--keys", "DIR", "use mutual TLS with these certificates of comlad keys", type=Path),
        option("--data", "DATA", "local data of the devices, such as hospital-{device}.csv"),
        flag("--report", "make honest devices hold out part of --data and report metrics on it"),
        option("--out", "DIR", "output directory (default: out/NAME, out/NAME-2, ...)", type=Path),
        flag("--overwrite", "replace the results in --out"),
        flag("--resume", "resume the run in --out from its last checkpoint, if it has one"),
        option("--resume-from", "FILE", "resume from this checkpoint", type=Path),
        option("--checkpoint-every", "K", "rounds between checkpoints", type=int, default=50),
        option(
            "--replay",
            "ROUNDS.jsonl",
            "replay a networked run with the same missing and rejected replies; requires "
            "--engine inprocess",
            type=Path,
        ),
        option("--track", None, "log metrics to this tracker during the run", choices=TRACKERS),
        flag("--open", "open the live dashboard in a browser", "in_browser"),
        JSON,
    ],
    settings=None,
)

PREDICT = Command(
    "predict",
    "comlad_lab.predict:predict_file",
    "apply a trained model to new samples",
    "Print one CSV row per sample with the predicted label and the class probabilities. If the "
    "samples have labels, the metrics are printed to stderr.",
    [
        option("run", "RUN", "output directory of the run", type=Path),
        option("data", "DATA", "the samples, for example a .csv file; labels are optional"),
        option("--out", "FILE", "write the predictions to this file", type=Path),
        JSON,
    ],
)

STUDY = Command(
    "study",
    "comlad_lab.study:run_studies",
    "sweep an experiment and compare the results over seeds",
    "Run every variant of a study file with several seeds, and write a report with tables "
    "(Markdown, LaTeX, CSV), figures and raw results (CSV, JSON). Finished runs are reused. Given "
    "run directories instead of a study file, compare those runs.",
    [
        option(
            "paths",
            "STUDY.toml",
            "study files, built-in studies such as fig4.toml, or run directories",
            nargs="+",
            type=Path,
        ),
        option("--out", "DIR", "output directory (default: out/NAME or out/comparison)", type=Path),
        option("--jobs", "N", _JOBS, type=int),
        option("--on", "dask://HOST:PORT", "run on the Dask cluster with this scheduler"),
        option("--shard", "I/N", "run only the I-th of N shards; all shards must share --out"),
        flag("--dry-run", "list the runs without running them"),
        partial(add_change_options, note="The axes of the study take precedence"),
        option("--seeds", "K", "number of seeds (default: from the file)", type=int),
        option("--engine", None, "see comlad run (default: from the file)", choices=_ENGINES),
        flag("--pdf", "also write the figures as PDF"),
        JSON,
    ],
    packages=_STUDY_PACKAGES,
    settings=None,
)

REPRODUCE = Command(
    "reproduce",
    "comlad_lab.study.shipped.reproduce:reproduce",
    "reproduce two papers and check their claims",
    "Reproduce figures of the LAD paper or the experiments of the Byz-DM21 paper, and check the "
    "papers' claims. Writes one directory per report, and the index reproduction.md. Finished runs "
    "are reused.",
    [
        option("figures", "FIGURE", "fig2 to fig6 (LAD), dm21 (Byz-DM21), or all", nargs="+"),
        option("--rounds", "T", "rounds (default: 5000; 800 for dm21 without --full)", type=int),
        option("--seeds", "K", "number of seeds (default: 5; 3 for dm21 without --full)", type=int),
        option("--out", "DIR", "output directory", type=Path, default=Path("out/reproduction")),
        option("--jobs", "N", _JOBS, type=int),
        flag("--extras", "add curves that are not in the paper"),
        flag("--full", "run dm21 with all aggregators and compressors; takes hours"),
        JSON,
    ],
    packages=(*_STUDY_PACKAGES, "sklearn"),
)

BANDWIDTH = Command(
    "bandwidth",
    "comlad_lab.study.shipped.bandwidth:bandwidth",
    "compare the time and traffic of methods on slow links",
    "Run several methods on emulated links, and compare the time and the bytes that they need to "
    "reach a target. Also shows how much of a round is download, computation, upload and latency. "
    "Without experiment files, built-in methods train on handwritten digits. Requires Linux, "
    "except with --loopback.",
    [
        option("files", "EXPERIMENT.toml", "one experiment file per method", nargs="*", type=Path),
        option(
            "--link",
            "LINK",
            "a profile such as dsl, keys of [network] such as lte,loss=0.01 or uplink=1mbit, or a "
            "TOML file with a [network] table; may be repeated (default: the experiments' "
            "[network], or dsl, lte and satellite)",
            dest="links",
            action="append",
        ),
        option("--uplink", "RATE[,RATE]...", "short for --link uplink=RATE, once for each rate"),
        option("--downlink", "RATE", "short for --link downlink=RATE; combines with --uplink"),
        flag("--loopback", "emulate no links, and only compare bytes"),
        option("--accuracy", "A", "target accuracy (default: the best all runs reach)", type=float),
        option("--target", "LOSS", "use a target loss instead of an accuracy", type=float),
        option("--out", "DIR", "output directory", type=Path, default=Path("out/bandwidth")),
        option("--rounds", "T", "rounds per method (default: from the experiments)", type=int),
        option("--seed", "S", "random seed (default: from the experiments)", type=int),
        JSON,
    ],
    packages=_STUDY_PACKAGES,
    settings=None,
)
