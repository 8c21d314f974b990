"""The argument `never_undo` of `comlad.join`, and the objects that belong there.

An update spends privacy even if the server discards it. An accountant in `state` would forget these
steps, and a generator in `state` would add the same noise to different updates, so that their
difference has no noise at all. comlad refuses both where it can recognize them.
"""

from collections.abc import MutableMapping
from typing import Any

from comlad.errors import ConfigError
from comlad_device.script._anchors import (
    Anchors,
    contents_of,
    has_state_dict,
    is_data_loader,
    is_random_generator,
)
from comlad_device.script.model.classification import modules_by_prefix


class NeverUndone:
    """The values that one process of a script saves, but never rolls back.

    Attributes:
        anchors: The containers, arrays and objects in `values`.
        saves: The number of results of `capture` in this run, including earlier processes.

    Raises:
        ConfigError: `values` is not a dict, or contains a value that cannot be saved.
    """

    def __init__(self, values: Any) -> None:
        if values is not None and not isinstance(values, MutableMapping):
            problem = f"never_undo must be a dict, but is a {type(values).__name__}"
            message = f"{problem}; pass never_undo={{'name': value}}"
            raise ConfigError(message, key="never_undo", code="wrong-type")
        self._values = {} if values is None else values
        self.anchors = Anchors("never_undo", self._values)
        self.anchors.serialized(self.anchors.contents())  # fail now, and not after a round
        self.saves = 0

    def begin(self, state: Anchors) -> None:
        """Take the values at the start of the loop, none of which may also be in `state`."""
        self.anchors.begin(state.placement)
        state_paths = {id(anchor): path for path, anchor in state.by_path.items()}
        for path, anchor in self.anchors.by_path.items():
            if id(anchor) in state_paths:
                problem = f"{path} is also {state_paths[id(anchor)]}, which is undone"
                raise self.anchors.error(f"{problem}; remove it from state=")

    def restore(self, saved: bytes) -> None:
        """Continue from a result of `capture`. New entries keep their initial values."""
        initial = dict(self._values)
        self.saves, contents = self.anchors.unpickled(saved)
        self.anchors.restore(contents, paths=contents)
        for key, value in initial.items():
            self._values.setdefault(key, value)

    def reload_loaders(self) -> None:
        """Let the next iterator of each data loader continue from the loader's current position."""
        paths = [path for path, anchor in self.anchors.by_path.items() if is_data_loader(anchor)]
        positions = {path: contents_of(self.anchors.by_path[path]) for path in paths}
        self.anchors.restore(self.anchors.unpickled(self.anchors.pickled(positions)), paths)

    def capture(self) -> bytes:
        self.anchors.require_no_new_objects()
        self.saves += 1
        return self.anchors.pickled((self.saves, self.anchors.contents()))

    def require_saves(self, count: int) -> None:
        """Raise ConfigError if the values are older than a state that followed `count` saves."""
        if self.saves < count:
            message = (
                "the saved values of never_undo are missing, or are older than the saved state, so "
                "the script could repeat its noise or forget its privacy spending; restore the "
                "folder notes of the --state directory, or begin a new run. With `comlad run`, "
                "that folder is in the output directory"
            )
            raise ConfigError(message, key="never_undo", code="mismatch")


def refuse_privacy_in(state: Anchors, model: Any, never_undo: Anchors) -> None:
    """Raise ConfigError if undoing a round would rewind an accountant or the noise."""
    has_accountant = any(map(_contains_accountant, never_undo.by_path.values()))
    for path, anchor in state.by_path.items():
        may_draw_noise = is_random_generator(anchor) and (
            has_accountant or _is_trained_by_opacus(model)
        )
        if may_draw_noise or _contains_accountant(anchor):
            message = (
                f"{path} is undone if the server does not use an update, so a privacy accountant "
                "would miss rounds, or the same noise could be sent twice; move the accountant and "
                "the generators of the noise and the batches from state= to never_undo=, as in "
                'comlad.join(model, never_undo={"accountant": engine.accountant, '
                '"noise": generator})'
            )
            raise ConfigError(message, key="state", code="conflict")


def _contains_accountant(anchor: Any) -> bool:
    """Return True for an accountant, or for an object that probably saves one with its state."""
    if not has_state_dict(anchor):
        return False
    values = (anchor, *getattr(anchor, "__dict__", {}).values())
    classes = (kind for value in values for kind in type(value).__mro__)
    return any(kind.__name__.endswith("Accountant") for kind in classes)


def _is_trained_by_opacus(model: Any) -> bool:
    """Opacus's optimizers add the attribute `summed_grad` to the parameters that they train."""
    modules = modules_by_prefix(model).values()
    return any(hasattr(each, "summed_grad") for module in modules for each in module.parameters())
