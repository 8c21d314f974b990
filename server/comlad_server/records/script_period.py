"""The settings that the training scripts of a run have received, which a resume can change."""

from dataclasses import dataclass, replace
from typing import Any


@dataclass(frozen=True, slots=True)
class ScriptPeriod:
    """The facts that the training scripts received, from one round until the next period."""

    from_round: int
    rounds: int
    device_count: int
    config: dict[str, Any]

    def has_same_facts(self, other: ScriptPeriod) -> bool:
        # Compare the text, because Python considers 1, 1.0 and True equal.
        return repr(self) == repr(replace(other, from_round=self.from_round))
