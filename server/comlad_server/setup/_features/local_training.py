"""Set up [local]: its default learning rate, and warnings about poor combinations."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, cast

from comlad.algorithms.aggregation import AggregatorCapabilities
from comlad.algorithms.compression import first_stage_capabilities, mask_scope
from comlad.algorithms.estimators import (
    aggregates_messages,
    keeps_own_model,
    learns_from_messages,
)
from comlad.algorithms.optimizers import Sgd, StepCapabilities
from comlad.config import error_context
from comlad.errors import ConfigError, Notice
from comlad.experiment import Experiment
from comlad_server.setup._loaded import Feature
from comlad_server.stages import Method

USE_ROUND_ROBIN = 'use preset = "robust-fine-tuning"'


class LocalSteps(Feature):
    def resolved(self) -> dict[str, Any]:
        local = self.experiment.local
        step = _sgd_step(self.experiment)
        local.import_optimizer()
        if local.optimizer is not None:
            with error_context("[local] optimizer"):
                optimizer = local.optimizer.resolved(self.experiment.rounds)
            return {"local": replace(local, optimizer=optimizer)}
        if self.experiment.uses_scripts or local.learning_rate:
            return {}
        if step is None:
            message = "set [local] learning_rate; it has a default only if [step] kind is sgd"
            raise ConfigError(message, key="local.learning_rate", code="missing")
        return {"local": replace(local, learning_rate=step.learning_rate)}

    def method_warnings(self, method: Method) -> Iterator[Notice]:
        yield from _learning_rate_warnings(self.experiment)
        yield from _compression_warnings(self.experiment)


def _learning_rate_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the server's step is much longer or shorter than averaging the local models."""
    local = experiment.local
    step = _sgd_step(experiment)
    if step is None:
        return

    # The server learning rate that averages the local models. Plain local steps send the model
    # difference divided by their learning rate, whereas an optimizer sends the difference itself.
    averaging_rate = local.learning_rate or 1.0
    factor = step.learning_rate / averaging_rate
    declared = AggregatorCapabilities.of(experiment.aggregator.rule)
    averages_senders = declared.averages and not declared.plain_mean
    max_factor = 1.5 if averages_senders and _sends_top_k(experiment) else 5.0
    min_factor = 0.05 * (1 - step.momentum)
    if not min_factor <= factor <= max_factor:
        effect = "may diverge" if factor > max_factor else "will barely progress"
        yield Notice(
            "server-step-far-from-average",
            f"[step] learning_rate = {step.learning_rate:g} moves the model {factor:.3g} "
            f"times as far as the local steps, so training {effect}; a rate of "
            f"{averaging_rate:g} averages the models",
        )


def _compression_warnings(experiment: Experiment) -> Iterator[Notice]:
    step = _sgd_step(experiment)
    estimator = experiment.estimator
    has_mask = mask_scope(experiment.compressor) == "round"
    is_top_k = _sends_top_k(experiment)
    sends_its_error = learns_from_messages(estimator) and aggregates_messages(estimator)
    if has_mask and sends_its_error and not keeps_own_model(estimator):
        yield Notice(
            "error-feedback-with-common-mask",
            "[estimator] ef14 with local steps and a common mask accumulates the same change "
            f"in every round until a coordinate is sent; {USE_ROUND_ROBIN}",
        )
    if not sends_model_changes(experiment):
        return
    is_streaming = StepCapabilities.of(experiment.step).steps_fragments
    if step is not None and step.momentum and not is_streaming and (has_mask or is_top_k):
        yield Notice(
            "momentum-with-error-feedback",
            f"[step] momentum = {step.momentum} multiplies the learning rate by "
            f"{1 / (1 - step.momentum):.3g} and makes the downlink dense; set step.momentum = "
            "0, because error feedback already acts as momentum",
        )


def sends_model_changes(experiment: Experiment) -> bool:
    """Return True if an update is a model difference instead of a gradient."""
    return experiment.local.optimizer is not None or experiment.uses_scripts


def _sgd_step(experiment: Experiment) -> Sgd | None:
    """The server's step, if it has the learning rate and the momentum of SGD."""
    step = experiment.step
    return cast("Sgd", step) if StepCapabilities.of(step).like_sgd else None


def _sends_top_k(experiment: Experiment) -> bool:
    """Return True if the aggregator receives top-k vectors instead of dense estimates."""
    is_top_k = first_stage_capabilities(experiment.compressor).keeps_largest
    return is_top_k and not experiment.estimator.state_size.server
