"""Keep track of the parts of data files that are not used, so that none is ignored silently."""

from collections.abc import Sequence
from dataclasses import replace

from comlad.errors import Notice, join_names
from comlad.problems.datasets._samples import Samples


def unused_warning(source: str, description: str) -> Notice:
    """Build the warning about a part of a source. `description` starts with "ignoring".

    Warns:
        data-partly-unused: A part of a data source, such as an extra array, is ignored.
            Fix: Check that training does not need the part that the message names.
    """
    return Notice("data-partly-unused", f"{source}: {description}")


def with_unused(samples: Samples, source: str, description: str) -> Samples:
    """Note that a part of a source is not used; see `unused_warning`."""
    return replace(samples, unused=(*samples.unused, unused_warning(source, description)))


def describe_unused_arrays(unused: Sequence[str], used: Sequence[str]) -> str:
    return f"ignoring {join_names(unused)}, and reading only the arrays {join_names(used)}"


def only_test_set(samples: Samples, source: str) -> Samples:
    """The source's test set, or all samples if it has none."""
    if samples.test is not None and not samples.is_named:
        samples = with_unused(samples, source, "ignoring the training set, and using the test set")
    return samples.test_set()


def without_test_set(samples: Samples, source: str, reason: str) -> Samples:
    """Drop the source's own test set, if it has one."""
    if samples.test is not None and not samples.is_named:
        samples = with_unused(samples, source, f"ignoring the test set, because {reason}")
    return replace(samples, test=None)
