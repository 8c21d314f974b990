"""Record who takes part in a run.

Versions, roles and attacks are claims. They reach the log and the summary, but never a round.

Until the first round, a join replaces the device's record. An operator who reads a warning and
restarts the device with the right program thus gets clean results. From then on, records only grow,
up to a fixed size, and each change is saved at once.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from comlad.version import __version__
from comlad_server.network.connections.attack_claims import ExpectedAttack
from comlad_server.network.connections.duplicates import Duplicate
from comlad_server.network.connections.streams import Stream
from comlad_server.records.events.base import Observer
from comlad_server.records.events.devices import DevicesJoined
from comlad_server.records.events.measurements import JoinsChanged, JoinsNotSaved, JoinsSettled
from comlad_server.records.joins import JoinedDevices, JoinRecord, group_joins
from comlad_server.storage.join_file import JoinFile

_Records = Mapping[int, JoinRecord]


class JoinLog:
    """The join records of all devices, including those from before a restart of the server.

    Args:
        file: Has the earlier records, and receives the new ones.
        observe: Receives an event for each join, and for each change of the records.
        attack: The attack with which the devices' stated attacks are compared.
        has_trained: True if the run resumes after at least one round.
    """

    def __init__(
        self,
        file: JoinFile,
        observe: Observer,
        *,
        attack: ExpectedAttack,
        has_trained: bool,
    ) -> None:
        self._file = file
        self._observe = observe
        self._attack = attack
        self._has_started = has_trained
        self._records = file.read()

    def add(self, stream: Stream) -> None:
        """Record a stream that has joined."""
        records = {}
        for device in stream.devices:
            record = self._records.get(device, JoinRecord())
            if not self._has_started:
                record = JoinRecord(duplicates=record.duplicates)
            records[device] = record.with_join(stream.host, stream.claim, __version__)
        changed = self._update(records)  # first, so that a logged join survives a crash

        event = DevicesJoined(
            devices=list(stream.devices),
            address=stream.address,
            version=stream.claim.version,
            role=stream.claim.role,
        )
        self._observe(event)
        self._observe(JoinsChanged(changed))

    def add_attack(self, stream: Stream) -> None:
        """Record how the attack of a stream that has sent Ready differs from the experiment's.

        Before Ready, the claim may be outdated: with --keep-running, an attacker reads its files
        again when the Welcome announces a new run. If they have changed, it joins again.
        """
        mismatches = self._attack.mismatches(stream.claim.attack)
        if not mismatches:
            return
        records = {
            device: self._records[device].with_attack_mismatches(mismatches)
            for device in stream.devices
        }
        self._observe(JoinsChanged(self._update(records)))

    def add_duplicate(self, duplicate: Duplicate) -> None:
        """Record two processes that run the same devices. Both have already joined."""
        addresses = (duplicate.returning_address, duplicate.other_address)
        records = {}
        for device in duplicate.devices:
            record = self._records[device]
            records[device] = replace(record, duplicates=record.duplicates or addresses)
        changed = self._update(records)
        self._observe(JoinsChanged(changed))

    def start(self) -> None:
        """Save and announce the devices with which the rounds begin."""
        self._has_started = True
        self._save(self._file.rewrite, self._records)
        self._observe(JoinsSettled(dict(self._records)))

    def summary(self) -> list[JoinedDevices]:
        """The entry "joined" of summary.json."""
        return group_joins(self._records)

    def _update(self, records: _Records) -> _Records:
        """Store some records, and return those that have changed."""
        changed = {
            device: record
            for device, record in records.items()
            if record != self._records.get(device)
        }
        self._records |= changed
        if changed and self._has_started:
            self._save(self._file.append, changed)
        return changed

    def _save(self, write: Callable[[_Records], None], records: _Records) -> None:
        try:
            write(records)
        except OSError as error:  # the run continues, and its summary has the records
            self._observe(JoinsNotSaved(file=str(self._file.path), error=str(error)))
