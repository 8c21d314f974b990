"""The samples that devices have of their own, read from where --data says.

Besides vectors and Reports, all that devices tell of their samples is in `OwnData.claims`.
"""

import logging
from contextlib import AbstractContextManager, nullcontext

from comlad.attacks import Attack
from comlad.config import error_context, invalid
from comlad.datasets import (
    Samples,
    device_arrays,
    device_column_warnings,
    disclosed_scales,
    hold_out,
    is_on_devices,
    open_columns,
    read_device_samples,
    scale_warnings,
    weights_by_samples,
)
from comlad.errors import ConfigError
from comlad.problems import Arrays
from comlad.wire import ReadyClaims, Welcome

logger = logging.getLogger(__name__)


class OwnData:
    """The data of a process's devices.

    Args:
        welcome: The experiment.
        source: The value of --data.
        attack: The attack of the devices. An omniscient one needs the data of all devices.
        reports: Whether the devices hold out samples to report on.

    Attributes:
        arrays: The training data; empty if the server sends it.
        held_out: The samples that each device holds out, by its id.

    Raises:
        ConfigError: The data is missing, does not fit the experiment, or is not used by it.
    """

    def __init__(
        self, welcome: Welcome, source: str | None, attack: Attack | None, *, reports: bool = False
    ) -> None:
        self.arrays: Arrays = {}
        self.held_out: dict[int, Arrays] = {}
        self._reports = reports
        self._unscaled: dict[int, Samples] = {}  # until the problem has all scales
        if not is_on_devices(welcome.problem):
            if source is not None:
                requirement = "must be left out: the server sends the data of this experiment"
                raise invalid("--data", source, requirement)
            if reports:
                raise ConfigError("--report: must be left out: the server has the data")
            return
        if source is None:
            reason = "in this experiment devices have data of their own"
            raise ConfigError(f"--data is missing: {reason}")
        devices = welcome.devices
        context: AbstractContextManager[None] = nullcontext()
        if getattr(attack, "uses_honest_vectors", False):
            devices = tuple(range(welcome.device_count))
            reason = "the attack computes the vectors of all devices from their data:"
            context = error_context(reason)
        private = attack is None and welcome.privacy is not None and welcome.privacy.is_protected
        with context:
            self._unscaled = read_device_samples(welcome.problem, source, devices, private=private)
        for device, own in self._unscaled.items():
            if own.is_empty is not None and own.is_empty.any():
                logger.warning(
                    "device %d: %d of %d samples add nothing, since their %r is none of the "
                    "experiment's classes, or a value is no number; the first is sample %d",
                    *(device, own.is_empty.sum(), len(own.labels), welcome.problem.label),
                    own.is_empty.argmax() + 1,
                )
        for warning in device_column_warnings(welcome.problem, self._unscaled):
            logger.warning("%s", warning)
        self.encode(welcome)

    def encode(self, welcome: Welcome) -> None:
        """Make the arrays; to be called again if the server sends scales that Welcome lacked."""
        problem = welcome.problem
        assert is_on_devices(problem)
        self.arrays = device_arrays(problem, self._unscaled, welcome.device_count)
        if self._reports:
            keys = dict(zip(welcome.devices, welcome.keys, strict=True))
            self.arrays, self.held_out = hold_out(problem, self.arrays, keys)
        if not open_columns(problem):
            for warning in scale_warnings(problem, self._unscaled):
                logger.warning("%s", warning)
            self._unscaled = {}

    def claims(self, welcome: Welcome, arrays: Arrays) -> ReadyClaims:
        """The claims for Ready: only those that the experiment, or --report, needs.

        Args:
            welcome: The experiment.
            arrays: The training data, the devices' own or from the server.
        """
        problem, devices, claims = welcome.problem, list(welcome.devices), ReadyClaims()
        if self._reports or weights_by_samples(problem):
            claims = claims._replace(samples=tuple(arrays["sizes"][devices].tolist()))
        if self._reports:
            sizes = (len(self.held_out[device]["labels"]) for device in devices)
            claims = claims._replace(held_out=tuple(sizes))
        if is_on_devices(problem) and open_columns(problem):
            scales = (disclosed_scales(problem, self._unscaled[device]) for device in devices)
            claims = claims._replace(scales=tuple(scales))
        return claims
