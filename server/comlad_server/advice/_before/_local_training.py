"""Warnings about server steps and compressors that do not suit local training."""

from collections.abc import Iterator

from comlad.algorithms.aggregation import AggregatorCapabilities
from comlad.algorithms.compression import first_stage_capabilities, mask_scope
from comlad.algorithms.estimators import aggregates_messages, keeps_own_model, learns_from_messages
from comlad.algorithms.optimizers import StepCapabilities
from comlad.errors import Notice
from comlad.experiment import Experiment
from comlad.rounds.stages import skipped_decay_notice
from comlad_server.setup import sends_model_changes, sgd_step

# A preset leaves these tables alone if the user has set their kinds.
USE_FINE_TUNING_PRESET = (
    'replace [compressor], [estimator] and [aggregator] with preset = "robust-fine-tuning"'
)


def local_training_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the devices train locally, and the other settings do not suit that."""
    if not experiment.trains_locally:
        return
    yield from _learning_rate_warnings(experiment)
    yield from _compression_warnings(experiment)

    chosen_optimizer = experiment.chosen.get("local", {}).get("optimizer", {})
    if experiment.local.keeps_unused and "weight_decay" in chosen_optimizer:
        notice = skipped_decay_notice(chosen_optimizer["weight_decay"])
        yield notice.with_prefix("[local.optimizer] ")


def _learning_rate_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the server's step is much longer or shorter than averaging the local models.

    Warns:
        server-step-far-from-average: The server's step is much longer or shorter than the local
            steps, so training may diverge or barely progress.
            Fix: Set `step.learning_rate` near the rate that averages the local models:
            `local.learning_rate` if it is set, and otherwise 1.
    """
    local = experiment.local
    step = sgd_step(experiment)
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
    """Warn if error feedback applies the same change several times.

    Warns:
        error-feedback-with-common-mask: With local steps and a common mask, `ef14` accumulates the
            same change in every round until a coordinate is sent.
            Fix: Set `local.optimizer` instead of `local.learning_rate`, and replace `[compressor]`,
            `[estimator]` and `[aggregator]` with `preset = "robust-fine-tuning"`.
        momentum-with-error-feedback: With sparse model differences, server momentum multiplies the
            learning rate and makes the downlink dense.
            Fix: Set `step.momentum = 0`.
    """
    step = sgd_step(experiment)
    estimator = experiment.estimator
    has_mask = mask_scope(experiment.compressor) == "round"
    is_top_k = _sends_top_k(experiment)
    sends_its_error = learns_from_messages(estimator) and aggregates_messages(estimator)
    if has_mask and sends_its_error and not keeps_own_model(estimator):
        fix = USE_FINE_TUNING_PRESET
        if not sends_model_changes(experiment):
            fix = f"set local.optimizer instead of local.learning_rate, and {fix}"
        yield Notice(
            "error-feedback-with-common-mask",
            "[estimator] ef14 with local steps and a common mask accumulates the same change "
            f"in every round until a coordinate is sent; {fix}",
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


def _sends_top_k(experiment: Experiment) -> bool:
    """Return True if the aggregator receives top-k vectors instead of dense estimates."""
    is_top_k = first_stage_capabilities(experiment.compressor).keeps_largest
    return is_top_k and not experiment.estimator.state_size.server
