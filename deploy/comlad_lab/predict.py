"""`comlad predict`: the labels that the model of a run gives to new samples."""

import csv
import json
import logging
import sys
from io import StringIO
from pathlib import Path

from comlad.datasets import Encoding
from comlad.errors import ConfigError
from comlad.prediction import Prediction, load_model
from comlad.runs import read_summary
from comlad_deploy.files import write_bytes
from comlad_lab.text import describe_scores

__all__ = ["predict_file"]

logger = logging.getLogger(__name__)


def predict_file(run: Path, data: str, out: Path | None, *, as_json: bool) -> None:
    """Write the predictions to `out` or stdout; unless as JSON, the metrics go to stderr.

    Raises:
        ConfigError: The run has no model, the samples do not fit it, or `out` cannot be written.
    """
    if out is not None and out.resolve() == Path(data).resolve():
        raise ConfigError(f"--out {out}: must be another file than that of the samples")
    model = load_model(run)
    summary = read_summary(run) or {}
    for warning in filter(None, [summary.get("stopped"), *summary.get("warnings", ())]):
        logger.warning("the run in %s ended with: %s", run, warning)
    prediction = model.predict(data)
    text = (_as_json if as_json else _as_csv)(model.encoding, prediction)
    if out is None:
        sys.stdout.write(text)
    else:
        try:
            write_bytes(out, text.encode(), 0o644)
        except OSError as error:
            raise ConfigError(f"--out {out}: cannot be written ({error})") from error
    if not as_json:
        scores = describe_scores(prediction.metrics, prediction.recall)
        remark = prediction.unscored and f"; no metrics: {prediction.unscored}"
        print(f"{len(prediction.labels):,} samples{remark}", *scores, sep="\n", file=sys.stderr)


def _as_csv(encoding: Encoding, prediction: Prediction) -> str:
    """A line for each sample, with its label and the probability of each class."""
    text = StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow([encoding.label, *(f"p({name})" for name in encoding.classes or ())])
    for row, label in enumerate(prediction.labels.tolist()):
        shares = () if prediction.probabilities is None else prediction.probabilities[row]
        writer.writerow([label, *(f"{share:.6g}" for share in shares)])
    return text.getvalue()


def _as_json(encoding: Encoding, prediction: Prediction) -> str:
    table = {"labels": prediction.labels.tolist(), "metrics": prediction.metrics}
    if prediction.unscored:
        table["unscored"] = prediction.unscored
    if prediction.probabilities is not None:
        table |= {"classes": encoding.class_values.tolist(), "recall": prediction.recall}
        table["probabilities"] = prediction.probabilities.tolist()
    return json.dumps(table) + "\n"
