"""The aggregator that an attack simulates. No call of it affects the server, or a later call."""

from dataclasses import fields, is_dataclass, replace
from functools import cached_property
from typing import Any, cast

from numpy.typing import NDArray

from comlad.algorithms.aggregation import Aggregation, Context
from comlad.plugins.copies import PrivateCopy, plugins_in


class _SimulatedAggregation(Aggregation):
    """Runs every call on unused copies of the custom components."""

    def with_states(self, vectors: NDArray[Any], context: Context) -> Any:
        return self._copy.unused().with_states(vectors, context)

    @cached_property
    def _copy(self) -> PrivateCopy[Aggregation]:
        return PrivateCopy(Aggregation(self.rule, self.before))

    def __hash__(self) -> int:
        # Searches are cached by their attack, and a custom component may be unhashable.
        return hash(type(self.rule).__name__)


def simulated(aggregation: Aggregation) -> Aggregation:
    """Return an equivalent aggregation whose calls do not change its components."""
    if isinstance(aggregation, _SimulatedAggregation) or not plugins_in(aggregation):
        return aggregation
    return _SimulatedAggregation(aggregation.rule, aggregation.before)


def with_simulated_aggregators[T](attack: T) -> T:
    """Return an equivalent attack in which each parameter of type `Aggregation` is `simulated`."""
    if not is_dataclass(attack):
        return attack
    changes = {}
    for field in fields(attack):
        value = getattr(attack, field.name, None)
        if field.init and isinstance(value, Aggregation) and plugins_in(value):
            changes[field.name] = simulated(value)
    return cast("T", replace(cast("Any", attack), **changes) if changes else attack)
