"""The warning about keys of [problem] that the split of the data ignores."""

from collections.abc import Iterator

from comlad.errors import Notice
from comlad.problems.datasets import SampleData

# The split that each key applies to.
_REQUIRED_SPLITS = {"alpha": "dirichlet", "similarity": "similarity"}


def split_warnings(problem: object) -> Iterator[Notice]:
    """Warn about each key that configures a split which the run does not use.

    Warns:
        split-key-unused: `problem.alpha` or `problem.similarity` has no effect, because the run
            uses a different split.
            Fix: Remove the key, or set `problem.split` to the split that uses it.
    """
    if not isinstance(problem, SampleData) or type(problem).split_into is not SampleData.split_into:
        return  # a custom split may use any key

    defaults = SampleData()
    for key, split in _REQUIRED_SPLITS.items():
        if getattr(problem, key) == getattr(defaults, key):
            continue
        if problem.split != split:
            text = f'[problem] {key} has no effect unless you set problem.split = "{split}"'
            yield Notice("split-key-unused", text)
