"""The warning about keys of [problem] that the split of the data ignores."""

from collections.abc import Iterator

from comlad.errors import Notice
from comlad.problems.datasets import SampleData, is_on_devices

# The split that each key applies to. None means that it applies to every split.
_REQUIRED_SPLITS = {"alpha": "dirichlet", "similarity": "similarity", "data_seed": None}


def split_warnings(problem: object) -> Iterator[Notice]:
    """Warn about each key that configures a split which the run does not use.

    Warns:
        split-key-unused: `problem.alpha`, `problem.similarity` or `problem.data_seed` has no
            effect, because the run uses a different split or the devices bring their own data.
            Fix: Remove the key, or set `problem.split` to the split that uses it.
    """
    if not isinstance(problem, SampleData) or type(problem).split_into is not SampleData.split_into:
        return  # a custom split may use any key

    defaults = SampleData()
    for key, split in _REQUIRED_SPLITS.items():
        if getattr(problem, key) == getattr(defaults, key):
            continue
        if is_on_devices(problem):
            condition = 'with data = "devices", which is never split'
        elif split and problem.split != split:
            condition = f'unless you set problem.split = "{split}"'
        else:
            continue
        yield Notice("split-key-unused", f"[problem] {key} has no effect {condition}")
