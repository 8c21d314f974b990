"""Commands for files of samples: split and predict."""

from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from pathlib import Path


def add_split(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "split",
        help="split a data set into a file for each device",
        description="Write a file with samples for each device, and one for the server, to try "
        'experiments with data = "devices". Prints how many samples of each class they have.',
    )
    add = parser.add_argument
    add("data", help="breast-cancer, a .csv file, a text, …: as the key data of [problem]")
    add("--devices", type=int, required=True, metavar="N", help="number of devices")
    add(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="another key of the data, such as label, held_out, split=iid, 'sizes=[188,60,35]' or "
        "data_seed=1; may be repeated (default: each class in random proportions, "
        "split=dirichlet with alpha=0.5)",
    )
    text = "directory for the files (default: %(default)s)"
    add("--out", type=Path, default=Path(), metavar="DIR", help=text)
    add("--overwrite", action="store_true", help="replace existing files")
    parser.set_defaults(run=_split)


def _split(options: Namespace) -> None:
    from comlad_lab.split import split_data

    print(split_data(options.data, options.devices, options.set, options.out, options.overwrite))


def add_predict(add_parser: Callable[..., ArgumentParser]) -> None:
    parser = add_parser(
        "predict",
        help="apply the model of a run to new samples",
        description="Print a line of CSV for each sample: the label that the model predicts, and "
        "the probability of each class. If the samples have labels, the accuracy goes to stderr.",
    )
    add = parser.add_argument
    add("directory", type=Path, metavar="RUN", help="the directory with the results of a run")
    add("data", help="a .csv file, …: as the key data of [problem], with or without labels")
    add("--out", type=Path, metavar="FILE", help="write the predictions to this file")
    add("--json", action="store_true", help="predictions and metrics as a JSON object")
    parser.set_defaults(run=_predict)


def _predict(options: Namespace) -> None:
    from comlad_lab.predict import predict_file

    predict_file(options.directory, options.data, options.out, as_json=options.json)
