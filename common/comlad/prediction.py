"""The trained model of a run: model.json, and predictions for new samples.

model = load_model("out/my-run")
model.predict("new.csv").labels
"""

import json
import logging
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import prod
from os import PathLike, fspath
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from comlad.config import error_context, load_parts, read_toml, require
from comlad.datasets import (
    SCALE_KEYS,
    Encoding,
    SampleData,
    Samples,
    evaluation_data,
    far_columns,
    read_new_samples,
)
from comlad.errors import ConfigError, describe_exception
from comlad.experiment import Prepared
from comlad.problems import PROBLEMS, LinearProblem, PredictingObjective, recalls, scores
from comlad.process.threads import restoring_torch_threads
from comlad.runs import reading

__all__ = ["Model", "Prediction", "describe_model", "load_model"]

logger = logging.getLogger(__name__)

# The factor by which the range of unscaled samples may differ from that in the run.
_MAX_FACTOR = 20
# Keys of [problem] about the training data, which a prediction must not need.
_DATA_KEYS = {"data", "test", "label", "owner", "standardize", "columns", "shape", *SCALE_KEYS}


@dataclass(frozen=True, slots=True, eq=False)
class Prediction:
    """The predictions of a model for m samples.

    Args:
        labels: Classes as whole numbers, truth values or strings, or numbers in the unit of the
            training labels; shape (m,).
        probabilities: The softmax of the outputs, shape (m, K); None in a regression.
        metrics: "accuracy" and "balanced_accuracy", or "r2" and "rmse"; empty unless each sample
            has a label that the model could predict.
        recall: By class, the fraction of its samples that are classified correctly; likewise.
        unscored: The reason why there are no metrics; empty if there are.
    """

    labels: NDArray[Any]
    probabilities: NDArray[np.float64] | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    recall: dict[str, float] = field(default_factory=dict)
    unscored: str = ""


@dataclass(frozen=True, slots=True, eq=False)
class Model:
    """A trained model with all that is needed to apply it.

    Args:
        problem: The problem, without its data.
        objective: Computes the outputs.
        encoding: Columns, scales and classes.
        parameters: x_T.
        largest: The largest absolute input among the run's held-out samples; None without any, or
            if they are standardized.
    """

    problem: SampleData
    objective: PredictingObjective
    encoding: Encoding
    parameters: NDArray[np.float64]
    largest: float | None = None

    def predict(self, samples: Any) -> Prediction:
        """Predict the labels of samples, in the units of the training data.

        Logs a warning if they seem to have other units, or if their predictions affect each other.

        Args:
            samples: A source as in the key `data`, such as the path of a .csv file; a DataFrame;
                or an array of shape (m, …). Tables may have more columns, in any order.

        Raises:
            ConfigError: The samples cannot be read, or do not fit the model.
        """
        encoding = self.encoding
        source, found = self._read(samples)
        features = encoding.arranged_features(source, found)
        known, unscored = np.zeros(len(features)), "not every sample has a label"
        if found.has_labels:
            try:
                known, unscored = encoding.coded(source, found.labels), ""
            except ConfigError as error:  # a label of no class is no reason not to predict
                unscored = str(error)
        arrays = self.problem.encoded(encoding, features, known)
        outputs = self._outputs(arrays["features"])
        for warning in self._warnings(features, arrays["features"], outputs):
            logger.warning("%s", warning)
        metrics = scores(outputs, arrays["labels"], encoding) if not unscored else {}
        if encoding.classes is None:
            return Prediction(encoding.decoded(outputs), None, metrics, unscored=unscored)
        odds = np.exp(outputs - outputs.max(axis=1, keepdims=True), dtype=np.float64)
        recall = recalls(outputs, known, encoding.classes) if not unscored else {}
        probabilities = odds / odds.sum(axis=1, keepdims=True)
        return Prediction(encoding.decoded(outputs), probabilities, metrics, recall, unscored)

    def to_sklearn(self) -> Any:
        """A fitted LogisticRegression or LinearRegression of scikit-learn, for unscaled rows.

        It needs no comlad. The scales are part of its coefficients.

        Raises:
            ConfigError: The model is not linear in the columns of a table.
        """
        from sklearn.linear_model import LinearRegression, LogisticRegression

        problem, encoding = self.problem, self.encoding
        require(len(encoding.shape) == 1, "shape", encoding.shape, "must be that of a table's row")
        if not isinstance(problem, LinearProblem) or getattr(problem, "unit_rows", False):
            raise ConfigError("the model must be linear: no network, and without unit_rows")
        coefficients = problem.coefficients(self.parameters, encoding.shape[0])
        means, factors = _affine(encoding)
        weights = coefficients[:-1].T * factors
        bias = coefficients[-1] - (weights * means).sum(axis=1)
        if encoding.classes is None:
            estimator = LinearRegression()
            unit = encoding.label_scale.deviations[0] if encoding.label_scale else 1
            weights, bias = weights[0] * unit, encoding.decoded(bias[None])[0]
        else:
            estimator = LogisticRegression()
            # scikit-learn's metrics expect probabilities in the ascending order of the classes.
            order = np.argsort(encoding.class_values)
            estimator.classes_ = encoding.class_values[order]
            weights, bias = weights[order], bias[order]
            if len(order) == 2:
                weights, bias = np.diff(weights, axis=0), np.diff(bias)
        estimator.coef_, estimator.intercept_ = weights, bias
        estimator.n_features_in_ = encoding.shape[0]
        if encoding.columns is not None:
            estimator.feature_names_in_ = np.array(encoding.columns, object)
        return estimator

    def _outputs(self, inputs: NDArray[Any]) -> NDArray[Any]:
        try:
            with restoring_torch_threads(), threadpool_limits(1):  # as in the run
                outputs = self.objective.outputs(self.parameters, inputs)
        except Exception as error:  # of a person's network, such as a code without an embedding
            reason = f"the model must accept these samples ({describe_exception(error)})"
            raise ConfigError(reason) from error
        if outputs is None:
            raise ConfigError("the network must have an output for each class, or one for a number")
        if not np.isfinite(outputs).all():
            raise ConfigError("the model's outputs are not finite: the run has diverged")
        return outputs

    def _warnings(
        self, features: NDArray[Any], inputs: NDArray[Any], outputs: NDArray[Any]
    ) -> Iterator[str]:
        """Check arranged features, the same as the model gets them, and its outputs."""
        if far := far_columns(self.encoding, features):
            yield f"{far}: values are far from those in training: must have the same unit"
        if self.largest:
            factor = (largest := _largest(inputs)) / self.largest
            if factor > _MAX_FACTOR or (features.ndim > 2 and factor < 1 / _MAX_FACTOR):
                yield (
                    f"the model gets values up to {largest:.3g}, in the run {self.largest:.3g}: "
                    "must have the same range; only images of type uint8 are divided by 255"
                )
        alone = self._outputs(inputs[[0, 0]])[0]
        if not np.allclose(alone, outputs[0], rtol=0.01, atol=0.01):
            yield (
                "the prediction for a sample depends on the others, as with BatchNorm: they must "
                "be many and mixed as in training, or the network must have GroupNorm"
            )

    def _read(self, samples: Any) -> tuple[str, Samples]:
        """The samples, and their name for errors."""
        columns = self.encoding.columns
        if isinstance(samples, str | PathLike):
            source = load_parts({"data": fspath(samples)})["data"]
            return source, read_new_samples(source, self.encoding.label, columns)
        if columns is not None and hasattr(samples, "columns"):
            if hasattr(samples, "iloc") and not {*columns} <= {*samples.columns}:
                samples = samples.rename(columns=lambda name: str(name).strip())  # as in a file
            lacking = [name for name in columns if name not in samples.columns]
            require(not lacking, "columns that the samples lack", lacking, "must be none")
            table, samples = samples, np.asarray(samples[list(columns)])
            if self.encoding.label in table.columns:
                with suppress(ConfigError):  # some labels are missing
                    labels = table[self.encoding.label]
                    return "samples", Samples.checked("samples", samples, labels)
        return "samples", Samples.unlabelled("samples", np.asarray(samples))


@restoring_torch_threads()
def load_model(directory: str | Path) -> Model:
    """Load the final model of a run; of a network from a Python file, that file is run.

    Args:
        directory: Where `comlad run` or `comlad-server` wrote the results.

    Raises:
        ConfigError: The directory has no model that predicts labels.
    """
    directory = Path(directory)
    if not (file := directory / "model.json").is_file():
        raise ConfigError(f"{directory}: has no model.json: must be of an ended run on samples")
    with reading(file):
        description = json.loads(file.read_text("utf-8"))
        encoding = Encoding.from_json(description)
    with reading(directory / "model.npy"):
        parameters = np.load(directory / "model.npy", allow_pickle=False)
    table = read_toml(directory / "experiment.toml").get("problem", {})
    with error_context(f"{directory / 'experiment.toml'}: [problem]"):
        kept = {key: value for key, value in table.items() if key not in _DATA_KEYS}
        kept.pop("class_weights", None)
        problem: Any = PROBLEMS.read(load_parts(kept, directory))
        objective = problem.objective(evaluation_data(problem, encoding, {}, 1))
    shape = (objective.dimension,)
    requirement = f"must be {shape}, as the model of experiment.toml"
    require(parameters.shape == shape, "shape of model.npy", parameters.shape, requirement)
    return Model(problem, objective, encoding, parameters, description.get("largest"))


def describe_model(prepared: Prepared, parameters: NDArray[np.float64]) -> dict[str, Any] | None:
    """The contents of model.json (docs/own-table.md); None if the model predicts no labels."""
    problem, encoding = prepared.experiment.problem, prepared.data.encoding
    if encoding is None or not isinstance(prepared.objective, PredictingObjective):
        return None
    means, factors = _affine(encoding)
    held_out = prepared.data.held_out
    description = {
        "kind": PROBLEMS.kind_of(problem),
        "label": encoding.label,
        "classes": encoding.classes and encoding.class_values.tolist(),
        "label_scale": encoding.label_scale and np.concatenate(encoding.label_scale).tolist(),
        "columns": encoding.columns,
        "shape": encoding.shape,
        "means": means.tolist(),
        "deviations": encoding.scales and encoding.scales.deviations.tolist(),
        "factors": factors.tolist(),
        "largest": _largest(held_out["features"]) if held_out and not encoding.scales else None,
    }
    if isinstance(problem, LinearProblem) and np.isfinite(parameters).all():
        *weights, bias = problem.coefficients(parameters, prod(encoding.shape)).tolist()
        unit_rows = getattr(problem, "unit_rows", False)
        description |= {"unit_rows": unit_rows, "weights": weights, "bias": bias}
    return description


def _largest(inputs: NDArray[Any]) -> float:
    """The largest absolute value, of pixels on the scale from 0 to 1."""
    largest = max(float(inputs.max()), -float(inputs.min()))
    return largest / 255 if inputs.dtype == np.uint8 else largest


def _affine(encoding: Encoding) -> tuple[NDArray[Any], NDArray[Any]]:
    """Means and factors, with which a sample x is encoded as (x − means) × factors."""
    if encoding.scales is None:
        return np.array(0.0), np.array(1.0)
    means, deviations = encoding.scales
    return means, 1 / np.where(deviations > 0, deviations, np.inf)
