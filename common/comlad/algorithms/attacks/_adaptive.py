"""Adaptive attacks that exploit one feature of a run: clipping, audits, compression or coding.

Each attack receives a `View`. `view.honest` is the vector that the device would send if it were
honest, and `view.honest_vectors` holds the vectors of the honest devices. With a gradient code, a
device combines the gradients of d data subsets. LAD is the method of Li, Allouah, Guerraoui,
Skoglund and Xiao (arXiv 2603.28780).
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal, cast

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.attacks._gradients import subset_gradients
from comlad.algorithms.attacks._honest_vectors import with_norm
from comlad.algorithms.attacks._interface import AttackCapabilities, Gain, Vector, View
from comlad.algorithms.attacks._poisoning import LabelFlip, without_local_steps
from comlad.algorithms.compression import (
    CompressorCapabilities,
    Draws,
    HasScales,
    Payload,
    RandomSparsification,
    TopK,
    chain_compressors,
    chain_stages,
    first_stage_capabilities,
    mask_scope,
)
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import (
    FiniteFloat,
    Fraction,
    MomentumFactor,
    PositiveFloat,
    PositiveInt,
    Validated,
)
from comlad.errors import MessageError
from comlad.problems import Objective

# The names of the vectors in an attack's state.
_PROGRESS = "progress"  # `ModelNegation`: the trained model minus the initial model
_DIRECTION = "direction"  # `Lone`: the accumulated honest mean h
_Classes = Annotated[
    tuple[int, ...], lambda classes: len(classes) > 0, "must name at least one class"
]

# If devices use minibatches, attackers use at most this many samples per subset for a gradient. A
# pass over all data in every round could take a hundred times as long as the training itself.
_MAX_SAMPLES = 256


@dataclass(frozen=True, slots=True)
class _NormBounded(Validated):
    """An attack that sends a direction of its choice with about the largest honest norm.

    Args:
        scale: The norm of the update, as a multiple of the largest norm of a subset's update.
    """

    scale: PositiveFloat = 1.2

    capabilities = AttackCapabilities(uses_gradients=True)

    def _scaled_message(self, view: View, direction: Vector) -> Vector | Payload:
        """Build a message that points along `direction` and has about the target norm.

        The target is `scale` times the largest norm of a subset's update, adjusted for the effect
        that random sparsification has on an honest norm.
        """
        largest_norm = view.honest_vectors.cached(_largest_norm, lambda: _largest_norm(view))
        norm = self.scale * largest_norm
        # With complex-valued gradient coding, an update has two numbers per parameter. `np.resize`
        # then repeats the direction.
        vector = np.resize(direction, len(view.honest))

        first_stage, *later_stages = chain_stages(view.compressor)
        declared = CompressorCapabilities.of(first_stage)
        draws_indices = declared.keeps_random and mask_scope(first_stage) == "none"
        if not (draws_indices and declared.sends_floats):
            return with_norm(vector, norm)

        # The device draws its own coordinates, so it can send the largest ones instead.
        sparsifier = cast("RandomSparsification", first_stage)
        count = sparsifier.kept_count(len(vector))
        largest_first = np.argsort(-np.abs(vector), kind="stable")
        vector[largest_first[count:]] = 0

        # Random sparsification multiplies an honest norm by about √(Q/k) if it rescales the k kept
        # values, and by about √(k/Q) if it does not.
        exponent = 0.5 if sparsifier.scaled else -0.5
        norm *= (len(vector) / count) ** exponent

        # Top-k has the same wire format, so the server cannot tell the difference.
        top_k = chain_compressors([TopK(count, sparsifier.dtype), *later_stages])
        return top_k.compress(with_norm(vector, norm), Draws(lambda: view.rng))


@dataclass(frozen=True, slots=True)
class ModelNegation(_NormBounded):
    """Train the model locally, then push the server's model in the opposite direction.

    The attacker trains the first model that it receives, x_0, on all data and obtains x*. In every
    round, it sends x* − x_0 as its gradient, scaled to about the largest honest norm so that
    clipping has little effect. If `random-sparsification` lets devices draw their own coordinates,
    the attacker picks the largest coordinates instead of random ones. If devices use minibatches,
    the attacker estimates its gradients from 256 samples per subset.

    Attacker knowledge: the data of all subsets, which every device receives if the subsets are
    reassigned in each round.

    Args:
        steps: The number of gradient steps. The step size starts at 1, and is halved whenever a
            step overshoots.
    """

    steps: PositiveInt = 100

    def __call__(self, view: View) -> Vector | Payload:
        return self._scaled_message(view, self.next_state(view)[_PROGRESS])

    def next_state(self, view: View) -> StateVectors:
        # The attacker trains only once, in the first round, when its state is still empty.
        if view.state:
            return view.state
        return view.honest_vectors.cached(self, lambda: self._train(view))

    def _train(self, view: View) -> StateVectors:
        """Run gradient descent on all data, and return the change of the model as the state."""
        objective = without_local_steps(view.full_objective)
        model = view.model
        step_size = 1.0
        gradient = _mean_gradient(objective, model, view)
        for _ in range(self.steps):
            next_model = model - step_size * gradient
            next_gradient = _mean_gradient(objective, next_model, view)
            if next_gradient @ gradient >= 0:
                model = next_model
                gradient = next_gradient
            else:  # the step overshot
                step_size /= 2
        return {_PROGRESS: (model - view.model).astype(view.honest.dtype)}


@dataclass(frozen=True, slots=True)
class ClassSwap(_NormBounded):
    """The gradient of all data with swapped classes, at the largest norm that clipping allows.

    Classes are swapped as in `label-flip`, and the update is scaled and sparsified as in
    `model-negation`. With `schedule = { first = 80 }`, this is a sleeper attack: the devices behave
    honestly until little time is left to repair the model.

    Attacker knowledge: the data of all subsets, which every device receives if the subsets are
    reassigned in each round.
    """

    def __call__(self, view: View) -> Vector | Payload:
        gradient = view.honest_vectors.cached(self, lambda: self._swapped_gradient(view))
        return self._scaled_message(view, gradient)

    def _swapped_gradient(self, view: View) -> Vector:
        swapped = LabelFlip().poisoned(without_local_steps(view.full_objective))
        return _mean_gradient(swapped, view.model, view)


@dataclass(frozen=True, slots=True)
class SelectiveOmission(Validated):
    """Send honest updates, but skip rounds in which the assigned data is mostly of certain classes.

    No reply is wrong, so no audit fails, but the model sees these classes less often. Networked
    rounds wait for the missing replies as they do for `crash`.

    Attacker knowledge: the labels of its own subsets.

    Args:
        classes: The classes to suppress, numbered from 0. For a problem without classes, the subset
            numbers.
    """

    classes: _Classes = (1, 3, 8, 9)

    capabilities = AttackCapabilities(uses_gradients=True, withholds_replies=True)

    def __call__(self, view: View) -> Vector | None:
        objective: Any = without_local_steps(view.objective)
        if _has_classes(objective):
            subset_boundaries = np.cumsum(objective.sizes)[:-1]
            labels_by_subset = np.split(objective.labels, subset_boundaries)
            labels = np.concatenate([labels_by_subset[subset] for subset in view.subsets])
            suppressed = tuple(objective.label_of(index) for index in self.classes)
        else:
            labels = view.subsets
            suppressed = self.classes

        suppressed_share = np.isin(labels, suppressed).mean()
        return None if suppressed_share >= 0.5 else view.honest


def _has_classes(objective: Any) -> bool:
    """Return True if the objective is a classification problem."""
    if not hasattr(objective, "label_of"):
        return False
    # Floats are regression targets, except for the labels ±1 of logistic regression.
    has_float_labels = objective.labels.dtype.kind == "f"
    return not has_float_labels or bool(objective.label_of(0) == -1)


def _mean_gradient(objective: Objective, model: Vector, view: View) -> Vector:
    """Compute the mean gradient over all data subsets at the given model, shape (Q,)."""
    return np.asarray(_gradients(objective, model, view).mean(axis=0))


def _largest_norm(view: View) -> float:
    """The largest norm of a subset's update at the global model."""
    updates = _gradients(view.full_objective, view.model, view)
    return float(np.linalg.norm(updates, axis=1).max())


def _gradients(objective: Objective, model: Vector, view: View) -> Vector:
    uses_minibatches = view.samples is not None
    return subset_gradients(view, objective, model, _MAX_SAMPLES if uses_minibatches else None)


@dataclass(frozen=True, slots=True)
class Lone(Validated):
    """Undo earlier progress in the coordinates that no honest device sends (comlad's own attack).

    With top-k, most coordinates have no honest sender in a round, so the attackers alone determine
    them. In those coordinates they send −h, where h ← µ h + M accumulates the honest mean M. The
    message is scaled to the median honest norm, so clipping does not affect it. If devices cannot
    choose their coordinates, the attack concentrates that norm on the coordinates where |h| is
    largest.

    Attacker knowledge: the vectors of all honest devices.

    Args:
        momentum: µ, the weight of the previous h.
        share: The fraction of the coordinates to attack if devices cannot choose them.
    """

    momentum: MomentumFactor = 0.9
    share: Fraction = 0.05

    capabilities = AttackCapabilities(uses_honest_vectors=True)

    def __call__(self, view: View) -> Vector:
        is_sent, honest_norm = _sent_coordinates_and_median_norm(view)
        vector = -self.next_state(view)[_DIRECTION]

        chooses_coordinates = first_stage_capabilities(view.compressor).keeps_largest
        # If top-k leaves coordinates that no honest device sends, attack those. Otherwise, attack
        # the largest `share` of the coordinates that the honest devices do send.
        if chooses_coordinates and not is_sent.all():
            vector[is_sent] = 0
        else:
            vector[~is_sent] = 0
            count = max(round(self.share * is_sent.sum()), 1)
            magnitudes = np.abs(vector)
            threshold = np.partition(magnitudes, -count)[-count]
            vector[magnitudes < threshold] = 0

        sent_norm = float(np.linalg.norm(view.compress(vector).values))
        return vector * (honest_norm / sent_norm) if sent_norm > 0 else vector

    def next_state(self, view: View) -> StateVectors:
        previous = view.state.get(_DIRECTION, 0.0)
        return {_DIRECTION: self.momentum * previous + view.honest_vectors.mean}


def _sent_coordinates_and_median_norm(view: View) -> tuple[NDArray[np.bool_], float]:
    """Compress each honest vector as its device would, and summarize the payloads.

    Returns:
        A boolean mask of the coordinates that at least one honest device sends, shape (width,), and
        the median norm of the compressed vectors.
    """
    is_sent = np.zeros(len(view.honest), bool)
    norms = []
    for vector in view.honest_vectors:
        payload = view.compress(vector)
        if payload.indices is None:
            is_sent[:] = True
        else:
            is_sent[payload.indices] = True
        norms.append(np.linalg.norm(payload.values))
    return is_sent, float(np.median(norms))


@dataclass(frozen=True, slots=True)
class QuantizerRange(Validated):
    """The honest quantized message with an inflated range.

    A quantized vector consists of a small code per coordinate and a range: [a, b] for two levels
    (LAD, Section V), the norm for QSGD, or the scale for signs and ternary values. The attack keeps
    the honest codes and multiplies the range, which scales the decoded vector. If the compressor
    sends no range, the attack multiplies the largest coordinate before compression instead. If the
    experiment fixes the range, the server rejects the message.

    Attacker knowledge: its own honest vector.

    Args:
        factor: The multiplier, at least 1.
    """

    factor: Gain = 1000.0

    def no_effect(self, devices: int, rounds: int) -> str | None:
        return None if self.factor > 1 else "factor = 1 sends the honest vector; try factor = 1000"

    def __call__(self, view: View) -> Vector | Payload:
        quantizer = chain_stages(view.compressor)[-1]
        if CompressorCapabilities.of(quantizer).scales_chunks:  # the codes ignore the norm
            return view.compress(self.factor * view.honest)

        scale_count = quantizer.scale_count if isinstance(quantizer, HasScales) else 0
        if not scale_count:
            vector = view.honest.copy()
            vector[np.abs(vector).argmax()] *= self.factor
            return vector

        payload = view.compress(view.honest)
        scales = self.factor * np.frombuffer(payload.value_bytes, "<f8", count=scale_count)
        codes = payload.value_bytes[scales.nbytes :]
        value_bytes = scales.astype("<f8").tobytes() + codes

        values = payload.values
        # The server rejects invalid bytes, so their decoded values do not matter.
        with suppress(MessageError):
            values = quantizer.read(
                value_bytes, b"", len(values), None
            ).values  # no indices or mask
        return replace(payload, values=values, value_bytes=value_bytes)


@dataclass(frozen=True, slots=True)
class WrongTask:
    """A valid coded vector that belongs to another device's task.

    Only a comparison with the assigned task can detect it.

    Attacker knowledge: the vectors of all honest devices; for "next", the next task's subsets.

    Args:
        choose: "farthest" sends the honest vector that is farthest from the honest mean; "next"
            sends the vector of the task after the device's own.
    """

    choose: Literal["farthest", "next"] = "farthest"

    @property
    def capabilities(self) -> AttackCapabilities:
        return AttackCapabilities(
            uses_honest_vectors=self.choose == "farthest", uses_gradients=self.choose == "next"
        )

    def __call__(self, view: View) -> Vector:
        if self.choose == "next":
            return view.coded_gradient((view.task + 1) % view.device_count)
        honest = view.honest_vectors
        return honest[int(honest.squared_distances.argmax())]


@dataclass(frozen=True, slots=True)
class PartialCorruption(Validated):
    """The coded vector with one of its d gradients corrupted.

    One randomly chosen gradient is scaled before encoding. With d = 1, this scales the whole
    vector.

    Attacker knowledge: its own gradients.

    Args:
        factor: The multiplier of the corrupted gradient.
    """

    factor: FiniteFloat = -2.0

    capabilities = AttackCapabilities(uses_gradients=True)

    def no_effect(self, devices: int, rounds: int) -> str | None:
        return None if self.factor != 1 else "factor = 1 sends the honest vector; try factor = -2"

    def __call__(self, view: View) -> Vector:
        weights = np.ones(len(view.subsets))
        corrupted = view.rng.integers(len(weights))
        weights[corrupted] = self.factor
        return view.coded_gradient(view.task, weights=weights)
