"""The data subsets that the server assigns to a script, and the rule that it must follow them.

comlad cannot see on which data a script trains. A script that ignores its subsets would still
learn, but without the protection of the gradient code. Each read of `round.subsets` is therefore
recorded, and an update is sent only if the subsets that the script last saw are the current ones.
The script's own process checks this, so a device cannot use the rule to stop the run.
"""

from collections.abc import Sequence

from comlad.errors import ConfigError
from comlad_device.script._communicator import Communicator


class SubsetReader:
    """Records the subsets that one rank of a script has seen.

    Args:
        communicator: Connects the script's ranks to the device.
        is_coded: Whether the run uses a gradient code. Otherwise the script need not read them.
    """

    def __init__(self, communicator: Communicator, *, is_coded: bool) -> None:
        self._communicator = communicator
        self._is_coded = is_coded
        self._seen: tuple[int, ...] | None = None

    def read(self, subsets: Sequence[int]) -> list[int]:
        """Record that the script reads these subsets, and return a copy."""
        self._seen = tuple(subsets)
        return list(subsets)  # as an index of an array, a tuple would select a single element

    def require_seen(self, subsets: Sequence[int]) -> None:
        """Raise ConfigError unless a rank has last seen these subsets; all ranks must call this."""
        if not self._is_coded:
            return
        # One rank suffices, because it may load the data for the others.
        seen_by_rank = self._communicator.exchange(self._seen)
        if tuple(subsets) not in seen_by_rank:
            message = (
                "the experiment sets [coding], but the script has not read this round's "
                "round.subsets; read it in every round and train on these subsets, or use neither "
                '[coding] nor a preset that sets it ("lad", "com-lad" and "low-bandwidth")'
            )
            raise ConfigError(message, key="coding", code="conflict")
