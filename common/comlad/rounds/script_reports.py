"""The rules for the metrics and the version that a training script reports.

The script checks them before it sends, and the server when it receives. This module imports nothing
from comlad, so that a script's process need not load the algorithms or the protocol.
"""

import re
from collections.abc import Mapping

# Marks a site metric that was measured on a device's own weights, instead of on the global model.
LOCAL_PREFIX = "local/"

# The limits of one device's report.
MAX_METRICS = 32
MAX_NAME_BYTES = 64

# A version appears in logs, tables and warnings, so it cannot contain spaces or markup.
_VERSION = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+:/-]{0,63}")
VERSION_REQUIREMENT = (
    "must have 1 to 64 ASCII letters, digits or characters from ._+:/-, "
    "and start with a letter or digit"
)


def check_metrics(metrics: Mapping[str, float]) -> None:
    """Raise ValueError unless the number and the names of these metrics fit in a Report."""
    if len(metrics) > MAX_METRICS:
        first_extra = list(metrics)[MAX_METRICS]
        raise ValueError(
            f"a device may report {MAX_METRICS} metrics, but has {len(metrics)}; report fewer "
            f"(the first that does not fit is {first_extra!r:.80})"
        )
    for name in metrics:
        is_text = isinstance(name, str) and name.isprintable()
        if not (is_text and 1 <= len(name.encode()) <= MAX_NAME_BYTES):
            rule = f"must be printable text of 1 to {MAX_NAME_BYTES} bytes"
            raise ValueError(f"the name of a metric {rule}, but one is {name!r:.80}")


def is_version(version: object) -> bool:
    """Return True if a script may report this version."""
    return isinstance(version, str) and _VERSION.fullmatch(version) is not None
