"""Find the features and labels among the arrays of an .npz file, by their usual names.

A name consists of a role and an optional part, in either order and in any case: `X`, `y_train` as
in Keras, or `test_images` as in MedMNIST. If two arrays could be meant, the file is refused.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from comlad.errors import ConfigError, ErrorCode, brief
from comlad.problems.datasets._samples import data_error

_ROLES = {
    **dict.fromkeys(("features", "x", "images", "inputs", "data"), "features"),
    **dict.fromkeys(("labels", "label", "y", "targets", "target"), "labels"),
}
_PARTS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation"), "validation"),
    "test": "test",
}
_UNNAMED_PART = ""
_OWN_NAMES = ("features", "labels", "test_features", "test_labels")

# The names of the arrays, indexed as `candidates[part][role]`.
_Candidates = dict[str, dict[str, list[str]]]


class ArrayNames(NamedTuple):
    """The names under which a file has its arrays; None for those that it lacks."""

    features: str
    labels: str
    test_features: str | None
    test_labels: str | None
    owners: str | None


def find_array_names(source: str, names: Sequence[str]) -> ArrayNames:
    """Select the arrays to read. If the file has only one part, these are its samples.

    Raises:
        ConfigError: An array is missing, or several could be meant.
    """
    candidates = _candidates(names)
    main_part = _main_part(source, names, candidates)

    def select(part: str, role: str) -> str | None:
        matches = candidates[part][role]
        # In a file with `features`, comlad's own names take precedence over their synonyms.
        own_matches = [name for name in matches if name in _OWN_NAMES]
        if own_matches and "features" in names:
            return own_matches[0]
        if len(matches) > 1:
            raise _naming_error(source, names, "conflict")
        return matches[0] if matches else None

    features = select(main_part, "features")
    labels = select(main_part, "labels")
    if features is None or labels is None:
        raise _naming_error(source, names, "missing")

    test_features = None
    test_labels = None
    if main_part != "test":
        test_features = select("test", "features")
        test_labels = select("test", "labels")
    if (test_features is None) != (test_labels is None):
        raise _naming_error(source, names, "missing")

    owners = "owners" if "owners" in names else None
    return ArrayNames(features, labels, test_features, test_labels, owners=owners)


def _candidates(names: Sequence[str]) -> _Candidates:
    candidates: _Candidates = defaultdict(lambda: defaultdict(list))
    for name in names:
        words = name.lower().split("_")
        parts = [_PARTS[word] for word in words if word in _PARTS]
        others = [word for word in words if word not in _PARTS]
        if len(parts) <= 1 and len(others) == 1 and others[0] in _ROLES:
            part = parts[0] if parts else _UNNAMED_PART
            candidates[part][_ROLES[others[0]]].append(name)
    return candidates


def _main_part(source: str, names: Sequence[str], candidates: _Candidates) -> str:
    """The part that has the training samples, or else the only part."""
    if "features" in names:
        return _UNNAMED_PART

    parts = [part for part, by_role in candidates.items() if by_role.get("features")]
    choices = [part for part in parts if part in (_UNNAMED_PART, "train")] or parts
    if len(choices) != 1:
        raise _naming_error(source, names, "conflict" if choices else "missing")
    return choices[0]


def _naming_error(source: str, names: Sequence[str], code: ErrorCode) -> ConfigError:
    problem = (
        f"a set needs one array of features and one of labels, but the file has {brief(names)}"
    )
    fix = "name them features and labels, and those of a test set test_features and test_labels"
    return data_error(source, f"{problem}; {fix}", code)
