"""Load the trained model of a run, and predict the labels of new samples.

Examples:
    model = load_model("out/my-run")
    labels = model.predict("new.csv").labels
"""

import json
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from comlad.arrays.tensor_files import TensorFiles
from comlad.config import (
    error_context,
    load_references,
    read_saved_tables,
    refuse_outdated_run,
    require_packages,
)
from comlad.errors import ConfigError, Notice, describe_exception, log_notice
from comlad.experiment import absolute_from
from comlad.problems import (
    PROBLEMS,
    LinearProblem,
    NeuralNetwork,
    Objective,
    PredictingObjective,
    recalls,
    scores,
)
from comlad.problems.datasets import (
    Encoding,
    SampleData,
    evaluation_data,
    far_columns,
    read_new_samples,
    unused_warnings,
)
from comlad.system.threads import restoring_torch_threads
from comlad_lab.python_objects import function_reference
from comlad_server.records import translate_read_errors
from comlad_server.setup import read_start_buffers
from comlad_server.storage.model_description import largest_magnitude, means_and_factors

__all__ = ["Model", "Prediction", "load_model"]

logger = logging.getLogger(__name__)

# Warn if the range of unscaled samples differs from the range in training by more than this factor.
_MAX_RANGE_RATIO = 20
# The keys of [problem] for the training data and its evaluation, which a prediction must not need.
_DATA_KEYS = {
    "data",
    "test",
    "metric",
    "label",
    "owner",
    "columns",
    "standardize",
    "class_weights",
    *SampleData.DEVICE_KEYS,
}


@dataclass(frozen=True, slots=True, eq=False)
class Prediction:
    """The predictions of a model for m samples and, in a classification, K classes.

    Args:
        labels: The predicted classes (integers, booleans or strings), or regression outputs in the
            unit of the training labels; shape (m,).
        probabilities: The softmax of the outputs, shape (m, K); None in a regression.
        metrics: "accuracy", "balanced_accuracy", "f1" and "auc", or "r2" and "rmse". Empty unless
            every sample has a label that the model knows.
        recall: The recall of each class; empty if there are no metrics.
        unscored: The reason why `metrics` is empty, or "" if the samples were scored.
    """

    labels: NDArray[Any]
    probabilities: NDArray[np.float64] | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    recall: dict[str, float] = field(default_factory=dict)
    unscored: str = ""


@dataclass(frozen=True, slots=True, eq=False)
class Model:
    """A trained model together with its preprocessing.

    Args:
        problem: The problem's settings, without its data.
        objective: The objective that computes the model's outputs.
        encoding: The columns, scales and classes with which the model was trained.
        parameters: The flat vector of parameters after the last round.
        largest: The largest absolute input value in the run's held-out samples; None if there were
            none, or if they were standardized.
    """

    problem: SampleData
    objective: Objective
    encoding: Encoding
    parameters: NDArray[np.float64]
    largest: float | None = None

    def predict(self, samples: Any) -> Prediction:
        """Predict labels for raw samples, which must have the same units as the training data.

        Logs a warning if the units seem to differ.

        Args:
            samples: Any source that the key `data` accepts, such as a .csv file; a DataFrame; or an
                array of shape (m, …). Tables may have extra columns, in any order.

        Raises:
            ConfigError: The samples cannot be read or do not fit the model.
        """
        encoding = self.encoding
        source, raw = read_new_samples(samples, encoding.label, encoding.columns)
        features = encoding.arranged_features(source, raw)

        true_labels = np.zeros(len(features))  # a placeholder, unless the samples can be scored
        unscored = ""
        if encoding.classes is None and self.problem.has_raw_labels():
            unscored = "only the custom loss defines how outputs relate to labels"
        elif not raw.has_labels:
            unscored = "not every sample has a label"
        else:
            try:
                labels = self.problem.with_flat_labels(source, raw).labels
                true_labels = encoding.arranged_labels(source, labels)
            except ConfigError as error:  # an unknown label only prevents scoring
                unscored = str(error)

        arrays = self.problem.encoded(encoding, features, true_labels)
        outputs = self._outputs(arrays["features"])
        for warning in (
            *unused_warnings(raw.unused),
            *self._warnings(features, arrays["features"]),
        ):
            log_notice(logger, warning)

        metrics = {}
        recall = {}
        if not unscored:
            metrics = scores(outputs, arrays["labels"], encoding)
            if encoding.classes is not None:
                recall = recalls(outputs, true_labels, encoding.classes)
        return Prediction(
            labels=encoding.decoded(outputs),
            probabilities=None if encoding.classes is None else _softmax(outputs),
            metrics=metrics,
            recall=recall,
            unscored=unscored,
        )

    def state_dict(self) -> dict[str, Any]:
        """Copy a neural network's tensors, for PyTorch's `load_state_dict`.

        They exclude the preprocessing. Unless the run had `standardize = false`, the network
        expects tabular features that are standardized with `encoding.scales`, and a regression's
        outputs are standardized with `encoding.label_scale`.

        Raises:
            ConfigError: The model is not a neural network.
        """
        if not isinstance(self.problem, NeuralNetwork):
            message = "only a neural network has a state_dict; use to_sklearn() for a linear model"
            raise ConfigError(message, code="conflict")
        import torch

        arrays = self.objective.named_arrays(self.parameters)
        return {name: torch.tensor(array) for name, array in arrays.items()}

    def to_sklearn(self) -> Any:
        """Convert a linear model to scikit-learn's LogisticRegression or LinearRegression.

        The estimator takes the unscaled inputs that `encoding.columns` names, because
        standardization is folded into its coefficients. It does not depend on comlad.

        Raises:
            ConfigError: The model is not linear, its data is not tabular, it uses `unit_rows`, or
                scikit-learn is not installed.
        """
        require_packages("converting a model", "sklearn")
        from sklearn.linear_model import LinearRegression, LogisticRegression

        problem = self.problem
        encoding = self.encoding
        is_tabular = len(encoding.shape) == 1 and not getattr(problem, "unit_rows", False)
        if not isinstance(problem, LinearProblem) or not is_tabular:
            message = "only linear models on tabular data, without unit_rows, can be converted"
            raise ConfigError(message, code="conflict")

        # Fold the standardization into the coefficients. With K outputs and P features, `weights`
        # has the shape (K, P) and `bias` has the shape (K,).
        coefficients = problem.coefficients(self.parameters, encoding.shape[0])
        means, factors = means_and_factors(encoding)
        weights = coefficients[:-1].T * factors
        bias = coefficients[-1] - (weights * means).sum(axis=1)

        if encoding.classes is None:
            estimator = LinearRegression()
            unit = encoding.label_scale.deviations[0] if encoding.label_scale else 1
            weights = weights[0] * unit
            bias = encoding.decoded(bias[None])[0]
        else:
            estimator = LogisticRegression()
            # scikit-learn's metrics expect probabilities in ascending class order.
            order = np.argsort(encoding.class_values)
            estimator.classes_ = encoding.class_values[order]
            weights = weights[order]
            bias = bias[order]
            if len(order) == 2:  # a binary estimator has one row, for the log-odds
                weights = np.diff(weights, axis=0)
                bias = np.diff(bias)

        estimator.coef_ = weights
        estimator.intercept_ = bias
        estimator.n_features_in_ = encoding.shape[0]
        if encoding.columns is not None:
            estimator.feature_names_in_ = np.array(encoding.columns, object)
        return estimator

    def _outputs(self, inputs: NDArray[Any]) -> NDArray[Any]:
        assert isinstance(self.objective, PredictingObjective)  # otherwise there is no model.json
        try:
            # Use one BLAS thread, as the run did, so that the rounding is the same.
            with restoring_torch_threads(), threadpool_limits(1):
                outputs = self.objective.outputs(self.parameters, inputs)
        except Exception as error:  # from a custom network, such as an index outside an embedding
            message = f"the model failed on these samples ({describe_exception(error)})"
            raise ConfigError(message, key="data", code="failed") from error
        if outputs is None:
            message = "predictions require one output per class, or a single regression output"
            if self.encoding.classes is None and self.problem.has_raw_labels():
                message += "; to train a classifier with a custom loss, set problem.classes"
            raise ConfigError(message, key="model", code="mismatch")
        if not np.isfinite(outputs).all():
            raise ConfigError("the run diverged, so the outputs are not finite", code="diverged")
        return outputs

    def _warnings(self, features: NDArray[Any], inputs: NDArray[Any]) -> Iterator[Notice]:
        """Yield warnings if the samples seem to have different units than the training data.

        `features` has the raw values, and `inputs` has the same samples after encoding.

        Warns:
            input-range-differs: The samples to predict have a very different range than the
                training data.
                Fix: Use the units of the training data. Only uint8 images are divided by 255.
        """
        texts = []
        if far := far_columns(self.encoding, features):
            texts.append(f"{far}: the values are far outside the training range; check the units")
        if self.largest:
            largest = largest_magnitude(inputs)
            factor = largest / self.largest
            are_images = features.ndim > 2
            is_too_large = factor > _MAX_RANGE_RATIO
            is_too_small = are_images and factor < 1 / _MAX_RANGE_RATIO
            if is_too_large or is_too_small:
                texts.append(
                    f"inputs reach {largest:.3g}, compared with {self.largest:.3g} in "
                    "training; use the same range (only uint8 images are divided by 255)"
                )

        for text in texts:
            yield Notice("input-range-differs", text)


def load_model(directory: str | Path, **functions: Callable[..., Any]) -> Model:
    """Load the final model from a run directory.

    If the experiment references a Python file, such as a custom network, that file is executed.

    Args:
        directory: The run's output directory.
        **functions: The `model` and the `loss`, if `comlad.run` received them as Python objects in
            a different process. A run does not save their code.

    Raises:
        ConfigError: The directory contains no model that predicts labels, or its files disagree.
    """
    directory = Path(directory)
    description = ModelDescription.read(directory)
    with translate_read_errors(directory / "model.npy"):
        parameters = np.load(directory / "model.npy", allow_pickle=False)

    references = {key: function_reference(key, value) for key, value in functions.items()}
    with error_context(f"the settings of {directory}: [problem]"):
        settings = load_references(description.settings | references, directory)
        model = replace(description, settings=settings).build(parameters)
    if parameters.shape != (model.objective.dimension,):
        expected = f"the run's settings describe {model.objective.dimension} parameters"
        message = f"model.npy has shape {parameters.shape}, but {expected}"
        raise ConfigError(message, code="mismatch")

    buffers = read_start_buffers(str(directory), model.objective.initial_buffers())
    model = replace(model, objective=model.objective.with_buffers(buffers))
    if "model" in functions:
        _check_saved_tensors(model, directory / "model.safetensors")
    return model


def _check_saved_tensors(model: Model, file: Path) -> None:
    """Refuse a module whose frozen tensors differ from the run's. model.npy lacks these tensors."""
    if not file.exists():  # a Hugging Face model is exported in its own format
        return
    saved = TensorFiles(file)
    for name, array in model.objective.named_arrays(model.parameters).items():
        if name not in saved or not np.array_equal(array, saved[name], equal_nan=True):
            problem = f"the tensor {name} of this model differs from the one that the run used"
            fix = f"load {file} into your module with load_state_dict, and pass that module"
            raise ConfigError(f"{problem}; {fix}", key="model", code="mismatch")


@dataclass(frozen=True, slots=True, eq=False)
class ModelDescription:
    """A `Model` without its weights. `settings` is its [problem] table, without the data."""

    settings: dict[str, Any]
    encoding: Encoding
    largest: float | None

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read a run's files; raises ConfigError unless its model predicts labels."""
        refuse_outdated_run(directory)
        file = directory / "model.json"
        if not file.is_file():
            hint = "it is written when a classification or regression run finishes"
            if (directory / "model.safetensors").exists():
                hint = "load a script's model from model.safetensors, with load_state_dict"
            raise ConfigError(f"{file} does not exist; {hint}", code="unreadable")
        with translate_read_errors(file):
            description = json.loads(file.read_text("utf-8"))
            encoding = Encoding.from_json(description)

        table = absolute_from(directory, read_saved_tables(directory)).get("problem", {})
        settings = {key: value for key, value in table.items() if key not in _DATA_KEYS}
        if settings.get("device") == "cuda":  # this machine may have no GPU
            settings["device"] = "auto"
        return cls(settings, encoding, description.get("largest"))

    @restoring_torch_threads()
    def build(self, parameters: NDArray[np.float64]) -> Model:
        """Build the model with its initial buffers. The references in `settings` must be loaded."""
        problem: Any = PROBLEMS.read(self.settings)
        data = evaluation_data(problem, self.encoding, test={}, subsets=1)
        return Model(
            problem=problem,
            objective=problem.objective(data),
            encoding=self.encoding,
            parameters=parameters,
            largest=self.largest,
        )


def _softmax(logits: NDArray[Any]) -> NDArray[np.float64]:
    odds = np.exp(logits - logits.max(axis=1, keepdims=True), dtype=np.float64)
    return np.asarray(odds / odds.sum(axis=1, keepdims=True))
