"""A robust aggregator for the FedAvg recipes of NVIDIA FLARE."""

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.adapters.fedavg import GlobalModel, RobustAveraging, check_buffers
from comlad.algorithms.aggregation import Aggregation, Aggregator, UsesTrustedDevice
from comlad.arrays.tensors import BUFFERS, is_torch
from comlad.config.checks import install_advice, require
from comlad.errors import ConfigError, MessageError, Notice, brief, log_notice

try:
    from nvflare.apis.dxo import from_shareable
    from nvflare.apis.fl_constant import FLMetaKey
    from nvflare.apis.fl_context import FLContext
    from nvflare.app_common.abstract.fl_model import FLModel, ParamsType
    from nvflare.app_common.aggregators.model_aggregator import ModelAggregator
    from nvflare.app_common.app_constant import AppConstants
    from nvflare.app_common.app_event_type import AppEventType
except ModuleNotFoundError as error:
    message = f"{error}: comlad.adapters.nvflare requires NVFlare; {install_advice('nvflare')}"
    raise ModuleNotFoundError(message, name=error.name) from error

__all__ = ["RobustAggregator"]

# A child of NVFlare's logger, so that these lines appear in NVFlare's log.
logger = logging.getLogger("nvflare.comlad")


class RobustAggregator(ModelAggregator):  # type: ignore[misc]  # nvflare has no types here
    """One of comlad's robust aggregators in place of the average in NVFlare's FedAvg.

        FedAvgRecipe(..., aggregator=RobustAggregator("median", f=1), key_metric="")
        RobustAggregator("trimmed-mean", f=0.2, samples={"site-1": 752, "site-2": 255, …})

    The aggregator receives each client's parameters minus the global ones, whether clients send
    full models or differences. Buffers use the median, and metrics use a trimmed mean. The result
    is always a full model with the global model's dtypes.

    A malformed reply is rejected with a warning and counts toward f. A round with too few replies
    leaves the model unchanged.

    Args:
        aggregator: A kind, an [aggregator] table as a dictionary, or an aggregator object.
        f: The number or fraction of the clients that may be Byzantine. With `samples`, a fraction
            refers to the samples, and a number assumes that the largest clients are Byzantine.
        samples: The sample count of each client by name; unlisted clients are rejected. "steps"
            weights each client by the NUM_STEPS_CURRENT_ROUND of its latest reply, which a client
            can falsify. None weights all clients equally.
        cap: The maximum fraction of the weight for one client.
        buffers: A regular expression that matches part of each buffer's name (default: running
            means and variances).
        quorum: The minimum number of accepted replies (default: a majority of the sampled clients).
        seed: The seed for randomized aggregators (default: unseeded).

    Raises:
        ConfigError: An argument is invalid, or f clients hold at least half of the samples.
    """

    def __init__(
        self,
        aggregator: str | Mapping[str, object] | Aggregator | Aggregation,
        f: int | float,
        samples: Mapping[str, int] | Literal["steps"] | None = None,
        *,
        cap: float | None = None,
        buffers: str = BUFFERS,
        quorum: int | None = None,
        seed: int | None = None,
    ) -> None:
        super().__init__()
        aggregation = Aggregation.of(aggregator)
        if isinstance(aggregation.rule, UsesTrustedDevice):
            message = "a trusted device is identified by number, but NVFlare clients have names"
            raise ConfigError(message, key="aggregator", code="conflict")

        certified = samples if isinstance(samples, Mapping) else None
        is_valid = bool(certified) or samples in (None, "steps")
        require(is_valid, "samples", samples, 'must be counts by client name, "steps" or None')
        check_buffers(buffers)
        self._averaging = RobustAveraging(
            aggregation=aggregation,
            f=f,
            warn=partial(log_notice, logger),
            noun="client",
            is_weighted=samples is not None,
            certified=certified,
            cap=cap,
            quorum=quorum,
            rng=seed,
        )

        # NVFlare saves each attribute that has the name of an argument to the job's JSON files, and
        # the server rebuilds the aggregator from them. These attributes must have built-in types.
        self.aggregator = aggregation.to_table()
        self.buffers = buffers
        self.f = _to_builtin(f)
        self.cap = _to_builtin(cap)
        self.quorum = _to_builtin(quorum)
        self.seed = _to_builtin(seed)
        self.samples = samples
        if certified:
            self.samples = {name: int(count) for name, count in certified.items()}

        self._sent: dict[str, Any] = {}  # the global model that the clients got in this round

    def handle_event(self, event_type: str, fl_ctx: FLContext) -> None:
        """Record the model that is sent to a client, and warn if NVFlare selects a best model.

        Warns:
            nvflare-best-model-unprotected: NVFlare selects its best model by the plain mean of the
                clients' metrics, which one client can control.
                Fix: Use the last model, and pass `key_metric=""` to the recipe.
        """
        super().handle_event(event_type, fl_ctx)
        if event_type == AppEventType.BEFORE_TRAIN_TASK:
            client = fl_ctx.get_peer_context().get_identity_name()
            self._averaging.sampled.add(client)
            if not self._sent:
                task = fl_ctx.get_prop(AppConstants.TRAIN_SHAREABLE)
                self._sent = dict(from_shareable(task).data)
        elif event_type == AppEventType.GLOBAL_BEST_MODEL_AVAILABLE:
            notice = Notice(
                "nvflare-best-model-unprotected",
                "NVFlare selects the best model by the plain mean of the clients' metrics, which "
                'one client can control; use the last model, and pass key_metric="" to the recipe',
            )
            log_notice(logger, notice)

    def reset_stats(self) -> None:
        """Begin a round."""
        self._sent = {}
        self._averaging.start(())

    def accept_model(self, model: FLModel) -> None:
        """Validate a client's reply and keep it, or reject it with a warning."""
        client = model.meta["client_name"]
        steps_key = FLMetaKey.NUM_STEPS_CURRENT_ROUND
        try:
            if isinstance(self.samples, Mapping):  # certified counts replace step counts
                self._averaging.record_sample_count(client, self.samples.get(client), "samples")
            elif self.samples is not None:
                self._averaging.record_sample_count(client, model.meta.get(steps_key), steps_key)
            are_differences = model.params_type == ParamsType.DIFF
            trained = self._model().read(_arrays(model.params), are_differences=are_differences)
        except MessageError as error:
            self._averaging.reject(client, error)
        else:
            self._averaging.accept(client, _metrics(model.metrics), trained)

    def accept(self, shareable: Any, fl_ctx: FLContext) -> bool:
        """Refuse workflows such as ScatterAndGather, in which a client can forge its name."""
        raise ConfigError("RobustAggregator requires a FedAvg workflow or recipe", code="conflict")

    def aggregate_model(self) -> FLModel:
        """Return the next global model with the averaged metrics.

        Raises:
            ConfigError: The job has no initial model.
        """
        params = dict(self._sent)  # a skipped round must return the old model, not an empty one
        arrays = self._averaging.next_model(self._model())
        if arrays is not None:
            for name, array in arrays.items():
                params[name] = _to_type_of(params[name], array)

        metrics = self._averaging.average_metrics() or None
        return FLModel(params=params, params_type=ParamsType.FULL, metrics=metrics)

    def _model(self) -> GlobalModel:
        if not self._sent:
            raise ConfigError("the job has no initial model; set one in the recipe", code="missing")
        return GlobalModel(_arrays(self._sent), self.buffers)


def _to_builtin(number: float | None) -> Any:
    """Convert a numpy scalar to an int or a float; None stays None."""
    return np.asarray(number).item()


def _to_type_of(template: Any, array: NDArray[Any]) -> Any:
    """Convert an array to a tensor if the template is a PyTorch tensor."""
    if is_torch(template):
        return template.new_tensor(array)
    return np.asarray(array)


def _arrays(params: object) -> dict[str, NDArray[Any]]:
    """Convert named arrays or tensors to numpy; raises MessageError for anything else."""
    if not isinstance(params, Mapping):
        message = f"params is a {type(params).__name__}, expected a dictionary of arrays"
        raise MessageError(message, key="params", code="wrong-type")
    try:
        return {str(name): _array(value) for name, value in params.items()}
    except (TypeError, ValueError, RuntimeError) as error:
        message = f"params must be arrays: {brief(str(error))}"
        raise MessageError(message, key="params", code="wrong-type") from error


def _array(value: Any) -> NDArray[Any]:
    if hasattr(value, "materialize"):  # a lazy reference to an array that NVFlare keeps on disk
        value = value.materialize()
    if hasattr(value, "detach"):  # a PyTorch tensor
        if "bfloat16" in str(value.dtype):  # numpy has no such dtype
            value = value.float()
        value = value.numpy(force=True)
    return np.asarray(value)


def _metrics(metrics: object) -> dict[str, float]:
    """The metrics of a reply that are scalars."""
    if not isinstance(metrics, Mapping):
        return {}

    numbers = {}
    for name, value in metrics.items():
        with suppress(TypeError, ValueError, OverflowError):
            numbers[str(name)] = float(value)
    return numbers
