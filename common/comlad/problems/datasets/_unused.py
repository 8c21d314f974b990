"""Keep track of the parts of data files that are not used, so that none is ignored silently."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from comlad.errors import Notice, join_names
from comlad.problems.datasets._samples import Samples, UnusedPart

_MAX_NAMED_SOURCES = 3


def unused_warnings(unused: Iterable[UnusedPart]) -> list[Notice]:
    """Return one warning for each kind of unused part, which names the sources that have it.

    Warns:
        data-partly-unused: A part of a data source, such as an extra array, is ignored.
            Fix: Check that training does not need the part that the message names.
    """
    sources_by_description = defaultdict(list)
    for source, description in dict.fromkeys(unused):
        sources_by_description[description].append(source)
    return [
        Notice("data-partly-unused", f"{join_names(sources, _MAX_NAMED_SOURCES)}: {description}")
        for description, sources in sources_by_description.items()
    ]


def with_unused(samples: Samples, source: str, description: str) -> Samples:
    """Note that a part of a source is not used; see `UnusedPart`."""
    return replace(samples, unused=(*samples.unused, UnusedPart(source, description)))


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
