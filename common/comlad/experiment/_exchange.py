"""The [exchange] table: recipes for devices with an optimizer, and the combinations that fail.

A recipe only fills in other tables, and the experiment.toml of a run has those in its place.
docs/exchange.md gives the reasons for the defaults and refusals.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import ceil
from typing import Any, Literal, Self

from comlad.aggregation import AGGREGATORS, MeanOfSenders, NearestNeighborMixing
from comlad.compression import (
    COMPRESSORS,
    TopK,
    chain_compressors,
    chain_stages,
    keep_for_bits,
    mask_scope,
)
from comlad.config import error_context, invalid, read_fields, require, write_fields
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS, DiLoCo, Ef14, OwnModel, SparseLoCo
from comlad.experiment._devices import Devices, Local
from comlad.experiment._experiment import Experiment
from comlad.problems import FiniteSumObjective, Objective
from comlad.steps import Sgd

Table = dict[str, Any]
Bits = Literal[1, 2, 4, 8, 16, 32]

# Rules that remove the outliers of each coordinate: among sparse vectors, all that is not zero.
COORDINATE_WISE = ("bulyan", "meamed", "median", "phocas", "trimmed-mean")

# All defaults with an optimizer; by `coordinates`, those of [exchange].
_KEYS: dict[str, Table] = {
    "round-robin": {"values": 2, "bits": 0.156, "error": None},
    "top-k": {"values": 2, "bits": 0.156, "chunk": 4096, "error": 0.95},
    "all": {"values": 32},
}
_DECAY = 3  # with turns, what was not sent shrinks about e^3 times until its next turn
_TOP_K_STEP = {"learning_rate": 0.3}
_DILOCO_STEP = {"learning_rate": 0.7, "momentum": 0.9, "nesterov": True}
_ROBUST_RULE = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}
_TOP_K_RULE = {"kind": "mean-of-senders", "before": [{"kind": "clipping", "limit": "median"}]}
_TOP_K_VALUES_PER_SCALE = 64
_DOWN_WITH_MOMENTUM = 8
_BATCH = 8
_DEADLINE_S = 3600.0

# The factors of the devices' changes, without momentum, beyond which a run is warned.
_LEAST_RATE, _MOST_RATE, _MOST_RATE_OF_SENDERS = 0.05, 5.0, 1.5

_REPEATED_CHANGES = "error feedback adds up the same change in each round that a coordinate waits"


@dataclass(frozen=True, slots=True)
class Down:
    """The table [exchange] down; `values` are the bits of a value, 32 for the exact model."""

    values: Bits

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> Self:
        return read_fields(cls, table)

    def to_table(self) -> Table:
        return write_fields(self)


@dataclass(frozen=True, slots=True)
class Exchange:
    """The [exchange] table: the messages of a run with [local] optimizer.

    Args:
        coordinates: "round-robin": all devices send the same ones, each in its turn. "top-k": each sends
            its largest. "all": DiLoCo. (Default: turns if the rule expects Byzantine devices, else
            top-k.)
        bits: The size of a reply in bits per parameter, with indices and scales; not with "all".
        values: The bits of a value that is sent.
        chunk: Top-k chooses among so many coordinates at a time.
        error: The part of what a device has not sent that is left after a round (default with
            turns: (1 − keep)³, where keep is the share of coordinates that are sent).
        down: The server's messages (default: the same `values`; at least 8 if it has a momentum).
    """

    coordinates: Literal["round-robin", "top-k", "all"] | None = None
    bits: float | None = None
    values: Bits | None = None
    chunk: int | None = None
    error: float | None = None
    down: Down | None = None


def with_exchange(tables: Table, exchange: Exchange, devices: Devices, local: Local) -> Table:
    """The tables of a file, with those that its recipe stands for.

    Raises:
        ConfigError: [exchange] does not fit the other tables.
    """
    if local.optimizer is None:
        if "exchange" in tables:
            raise ConfigError(
                '[exchange]: must be with [local] optimizer, such as { kind = "adamw", '
                "learning_rate = 2e-4 }; without one, use [estimator] and [compressor]"
            )
        return tables
    tables = {**tables, "devices": {"deadline_s": _DEADLINE_S, **tables["devices"]}}
    if given := sorted(tables.keys() & {"estimator", "compressor"}):
        if "exchange" in tables:
            raise ConfigError(f"[{given[0]}]: must be left out with [exchange], which chooses it")
        return tables
    is_robust = bool(devices.tolerate or devices.tolerated)
    coordinates = exchange.coordinates or ("round-robin" if is_robust else "top-k")
    keys = _KEYS[coordinates] | write_fields(replace(exchange, coordinates=None, down=None))
    for key in sorted(keys.keys() - _KEYS[coordinates].keys()):
        right = f"must be left out with coordinates = {coordinates!r}"
        raise invalid(f"[exchange] {key}", keys[key], right)
    with error_context("[exchange]"):
        recipe = _recipe(coordinates, keys)
        step = _step(recipe["step"], tables.get("step", {}))
        downlink = _downlink(exchange.down, keys["values"], step, tables.get("downlink", {}))
    rule = _TOP_K_RULE if coordinates == "top-k" else _ROBUST_RULE if is_robust else {}
    if "kind" not in (own := tables.get("aggregator", {})):
        tables["aggregator"] = rule | own
    return tables | recipe | {"step": step, "downlink": downlink}


def _recipe(coordinates: str, keys: Table) -> Table:
    """The tables [estimator], [compressor] and [step]."""
    values = keys["values"]
    floats = "bfloat16" if values == 16 else "float32"
    quantizer = {"kind": "chunk-quantization", "bits": values}
    if coordinates == "all" and values < 16:
        return {"estimator": {"kind": "own-model"}, "compressor": quantizer, "step": _DILOCO_STEP}
    if coordinates == "all":
        return {
            "estimator": {"kind": "diloco"},
            "compressor": {"dtype": floats},
            "step": _DILOCO_STEP,
        }
    require(
        0 < keys["bits"] <= values,
        "bits",
        keys["bits"],
        f"must be above 0 and at most values, {values}",
    )
    sparsifier = {"kind": coordinates, "keep": 1.0, "dtype": floats}
    if coordinates == "top-k":
        sparsifier["chunk"], quantizer["chunk"] = keys["chunk"], _TOP_K_VALUES_PER_SCALE
    stages = [sparsifier, quantizer] if values < 16 else [sparsifier]
    compressor = chain_compressors([COMPRESSORS.read(stage) for stage in stages])
    sparsifier["keep"] = keep = keep_for_bits(keys["bits"], compressor)
    if coordinates == "round-robin":
        error = (1 - keep) ** _DECAY if keys["error"] is None else keys["error"]
        # Of a steady change about keep / (1 − error) is left at its turn; the rate restores it.
        step = {"learning_rate": max(1.0, round((1 - error) / keep, 1))}
        return {"estimator": ESTIMATORS.write(OwnModel(error)), "compressor": stages, "step": step}
    least = ceil(1 / keep)
    right = f"must be at least {least} with bits = {keys['bits']}, for a value from each chunk"
    require(keys["chunk"] >= least, "chunk", keys["chunk"], right)
    estimator = ESTIMATORS.write(SparseLoCo(keys["error"]))
    return {"estimator": estimator, "compressor": stages, "step": _TOP_K_STEP}


def _step(default: Table, own: Table) -> Table:
    if own.get("kind", "sgd") != "sgd":
        return own
    without_momentum = {"nesterov": False} if own.get("momentum") == 0 else {}
    return default | without_momentum | own


def _downlink(down: Down | None, values: int, step: Table, own: Table) -> Table:
    if given := sorted(own.keys() & {"bits", "dtype", "delta"}):
        if down is not None:
            raise invalid("down", down.to_table(), f"must be left out with [downlink] {given[0]}")
        return own
    if down is not None:
        values = down.values
    elif step.get("momentum") or step.get("kind", "sgd") != "sgd":
        values = max(values, _DOWN_WITH_MOMENTUM)
    return own | ({"delta": True} if values == 32 and "keep" not in own else {"bits": values})


def with_default_batch(experiment: Experiment, objective: Objective) -> Experiment:
    """The experiment with minibatches, if it has an optimizer and its problem has samples."""
    sampling, has_optimizer = experiment.sampling, experiment.local.optimizer is not None
    if has_optimizer and sampling.batch_size is None and isinstance(objective, FiniteSumObjective):
        return replace(experiment, sampling=replace(sampling, batch_size=_BATCH))
    return experiment


def check_exchange(experiment: Experiment) -> None:
    """Raise ConfigError if estimator, compressor, rule or attack do not fit [local] optimizer."""
    estimator, has_optimizer = experiment.estimator, experiment.local.optimizer is not None
    if isinstance(estimator, DiLoCo) != has_optimizer:
        right = (
            "must be own-model, sparse-loco (which is ef14 with error = 1) or diloco with [local] "
            "optimizer; or leave out [estimator] and [compressor], for the recipes of [exchange]"
            if has_optimizer
            else "must be with [local] optimizer"
        )
        raise invalid("[estimator] kind", ESTIMATORS.kind_of(estimator), right)
    if not has_optimizer:
        return
    scope, aggregator = mask_scope(experiment.compressor), experiment.aggregator
    if isinstance(estimator, SparseLoCo) and scope == "round":
        right = f"must be own-model with a common mask: {_REPEATED_CHANGES}"
        raise invalid("[estimator] kind", "sparse-loco", right)
    if scope == "device" and getattr(experiment.attack, "uses_honest_vectors", False):
        raise ConfigError(
            "[attack]: needs the messages of honest devices, whose masks it does not know; must be "
            "with another [compressor] index"
        )
    if _is_top_k(experiment):
        remedy = (
            'must be mean-of-senders after clipping, or with [exchange] coordinates = "round-robin"'
        )
        kind = AGGREGATORS.kind_of(aggregator.rule)
        reason = "with top-k few devices send a coordinate, and it removes them as outliers"
        require(kind not in COORDINATE_WISE, "[aggregator] kind", kind, f"{reason}; {remedy}")
        if any(isinstance(each, NearestNeighborMixing) for each in aggregator.before):
            reason = (
                "with top-k honest messages hardly overlap, and are not each other's neighbours"
            )
            raise invalid("[aggregator] before", "nnm", f"{reason}; {remedy}")


def exchange_warnings(experiment: Experiment) -> list[str]:
    """Warn of settings with which local steps are known to train badly; after `prepare`."""
    local, step, warnings = experiment.local, experiment.step, _rate_warnings(experiment)
    has_mask = mask_scope(experiment.compressor) == "round"
    if local.steps > 1 and has_mask and isinstance(experiment.estimator, Ef14):
        warnings.append(
            f"[estimator] ef14 with local steps and a common mask: {_REPEATED_CHANGES}; with long "
            'steps it must be [local] optimizer and [exchange] coordinates = "round-robin"'
        )
    if local.optimizer is None:
        return warnings
    if isinstance(step, Sgd) and step.momentum and (has_mask or _is_top_k(experiment)):
        warnings.append(
            f"[step] momentum = {step.momentum} with sparse messages multiplies the rate by "
            f"{1 / (1 - step.momentum):.3g}, and changes all coordinates, which lengthens the "
            "server's messages; must be 0, since what a device has not sent is a momentum already"
        )
    if _is_top_k(experiment) and experiment.devices.tolerated and experiment.audit is None:
        warnings.append(
            "[exchange] top-k: Byzantine devices alone decide the coordinates that no honest one "
            'sends; must be coordinates = "round-robin", or with [audit], to withstand them'
        )
    return warnings


def _rate_warnings(experiment: Experiment) -> list[str]:
    local, step = experiment.local, experiment.step
    if not isinstance(step, Sgd) or (local.steps == 1 and local.optimizer is None):
        return []
    unit = local.learning_rate or 1.0  # by which devices without an optimizer divide their changes
    of_senders = isinstance(experiment.aggregator.rule, MeanOfSenders) and _is_top_k(experiment)
    factor, most = step.learning_rate / unit, _MOST_RATE_OF_SENDERS if of_senders else _MOST_RATE
    if _LEAST_RATE * (1 - step.momentum) <= factor <= most:
        return []
    effect = "which may diverge" if factor > most else "which hardly trains it"
    return [
        f"[step] learning_rate = {step.learning_rate:g} moves the model {factor:.3g} times as far "
        f"as the local steps have moved, {effect}; must be near {unit:g}, which averages the models"
    ]


def _is_top_k(experiment: Experiment) -> bool:
    return isinstance(chain_stages(experiment.compressor)[0], TopK)
