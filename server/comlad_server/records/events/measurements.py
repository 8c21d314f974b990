"""Events with the facts on which advice is based. They are neither logged nor printed.

Some refer to objects that the run keeps changing. Observers must only read them.
"""

from collections.abc import Mapping, Set

from comlad.algorithms.aggregation import Weighting
from comlad.rounds.device_settings import Devices
from comlad_server.coordinator import outputs
from comlad_server.records.device_record import DeviceRecords
from comlad_server.records.events.base import Event
from comlad_server.records.joins import JoinRecord
from comlad_server.records.summary import MembershipChange


class JoinsChanged(Event, frozen=True):
    """A join or a duplicate process has changed the records of some devices."""

    records: Mapping[int, JoinRecord]  # only the changed ones, by device ID


class JoinsSettled(Event, frozen=True):
    """The rounds begin with these devices. From now on, their records only grow."""

    records: Mapping[int, JoinRecord]


class JoinsNotSaved(Event, frozen=True):
    """The file with the join records could not be written."""

    file: str
    error: str


class MembershipChangeApplied(Event, frozen=True):
    """The next round is the first one after devices were added or retired."""

    change: MembershipChange
    settings: Devices  # after the change


class WeightsChanged(Event, frozen=True):
    """The next round weights the devices by new sample counts."""

    samples: Mapping[int, int]  # by device ID
    weighting: Weighting


class SelectionProblemsFound(Event, frozen=True):
    """Some of the devices' evaluations so far could not be used to select the best model."""

    metric: str  # the name under which devices should report the monitored metric
    reported_names: frozenset[str]  # of the latest combined site metrics
    unscored: int  # the number of evaluations after which there was no best model
    ignored: int  # the number of evaluations that were ignored because they lacked devices
    last_absent: frozenset[int]  # the devices that the last ignored evaluation lacked


class DeviceProblemsRecorded(Event, frozen=True):
    """The last recorded round had failures of devices."""

    records: DeviceRecords  # the totals of all devices, including that round


class WaitContinues(Event, frozen=True):
    """The server has waited for another second, in a round or before it."""

    round: int | None = None  # the open round, if there is one
    unanswered: Set[int] = frozenset()  # the devices that still owe it a reply


class DelayMeasured(Event, frozen=True):
    """The time that rounds have waited for some devices has grown considerably."""

    delay: outputs.DelayMeasured
