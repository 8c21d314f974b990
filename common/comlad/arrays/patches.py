"""Change a few coordinates of a large vector without copying it, and without an undo log.

A sparse step does not modify the model. It returns a `Patch`: the old model, and the new values.
The new model is built when it is first read. If nothing else refers to the old model by then, the
patch takes over its memory. Otherwise, for example while that model is being evaluated or a slow
device downloads it, it is copied. No reader can therefore ever see a vector change.
"""

from typing import Any

from numpy.typing import NDArray

from comlad.arrays.memory import patched, take_over

_Array = NDArray[Any]


class Patch:
    """A vector that equals `base`, except for the `values` at the `indices`, both of shape (k,).

    Only one thread may use patches. The vector that `build` returns can go to any thread.
    """

    def __init__(self, base: _Array, indices: _Array, values: _Array) -> None:
        self._base = [base]  # a list, so that `take_over` can drop the reference
        self._changes: tuple[_Array, _Array] | None = (indices, values)

    @property
    def changes(self) -> tuple[_Array, _Array]:
        """The indices and the values. They are freed once the vector is built."""
        assert self._changes is not None
        return self._changes

    def build(self) -> _Array:
        """Return the vector, which is read-only if it is large. Only the first call does work."""
        if self._changes is not None:
            indices, values = self._changes
            if take_over(self._base):
                self._base[0][indices] = values
                self._base[0].flags.writeable = False
            else:
                self._base[0] = patched(self._base[0], indices, values)
            self._changes = None
        return self._base[0]


def built(vector: _Array | Patch) -> _Array:
    """The vector as an array."""
    return vector.build() if isinstance(vector, Patch) else vector


class BuiltOnRead:
    """A field of a dataclass that accepts an array or a `Patch`, and always reads as an array."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> _Array:
        if instance is None:
            raise AttributeError(self._name)  # tells `dataclass` that there is no default
        return built(vars(instance)[self._name])

    def __set__(self, instance: object, vector: _Array | Patch) -> None:
        vars(instance)[self._name] = vector
