"""`comlad predict`: apply the model of a run to new samples."""

import json
import logging
import sys
from pathlib import Path

from comlad.datasets import Encoding
from comlad.errors import ConfigError
from comlad.files import csv_text, write_file
from comlad.model_files import EXPORTED
from comlad.prediction import Prediction, load_model
from comlad.runs import read_summary
from comlad_lab.text import describe_scores
from comlad_server.audit_files import AUDITS
from comlad_server.output_directory import FINAL_FILES, SENT_ROUNDS

logger = logging.getLogger(__name__)
_RUN_FILES = (*FINAL_FILES, SENT_ROUNDS, "experiment.toml", "rounds.jsonl")
_RUN_DIRECTORIES = (AUDITS, EXPORTED, "checkpoints")


def predict_file(run: Path, data: str, out: Path | None, *, as_json: bool) -> None:
    """Write the predictions to `out` or stdout. In CSV mode, the metrics go to stderr."""
    inputs = [run / name for name in (*_RUN_FILES, *_RUN_DIRECTORIES)]
    if out is not None and out.exists():  # a new file in a data directory is harmless
        inputs.append(Path(data))
    if out is not None and any(out.resolve().is_relative_to(path.resolve()) for path in inputs):
        message = f"--out {out} is part of the run or of the input data; choose a different file"
        raise ConfigError(message, key="--out", code="exists")
    model = load_model(run)
    summary = read_summary(run) or {}
    for warning in filter(None, [summary.get("stopped"), *summary.get("warnings", ())]):
        logger.warning("the run in %s reported: %s", run, warning)
    prediction = model.predict(data)
    text = (_as_json if as_json else _as_csv)(model.encoding, prediction)
    if out is None:
        sys.stdout.write(text)
    else:
        write_file(out, text)
    if not as_json:
        scores = describe_scores(prediction.metrics, prediction.recall)
        remark = prediction.unscored and f"; no metrics: {prediction.unscored}"
        print(f"{len(prediction.labels):,} samples{remark}", *scores, sep="\n", file=sys.stderr)


def _as_csv(encoding: Encoding, prediction: Prediction) -> str:
    rows = [[encoding.label, *(f"p({name})" for name in encoding.classes or ())]]
    for row, label in enumerate(prediction.labels.tolist()):
        probabilities = () if prediction.probabilities is None else prediction.probabilities[row]
        rows.append([label, *(f"{each:.6g}" for each in probabilities)])
    return csv_text(rows)


def _as_json(encoding: Encoding, prediction: Prediction) -> str:
    table = {"labels": prediction.labels.tolist(), "metrics": prediction.metrics}
    if prediction.unscored:
        table["unscored"] = prediction.unscored
    if prediction.probabilities is not None:
        table |= {"classes": encoding.class_values.tolist(), "recall": prediction.recall}
        table["probabilities"] = prediction.probabilities.tolist()
    return json.dumps(table) + "\n"
