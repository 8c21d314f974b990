"""Set up [problem] kind = "script": the devices' own training scripts compute the updates."""

from collections.abc import Iterator, Mapping

from msgspec import structs

from comlad.algorithms.compression import Attachments, Buffer
from comlad.config.checks import SAMPLE_COUNT_REQUIREMENT, is_sample_count
from comlad.errors import ConfigError, MessageError
from comlad.experiment.experiment import Experiment
from comlad.problems.datasets import weights_by_samples
from comlad.rounds.plan import ServerState
from comlad_server.coordinator import Coordinator, Membership, inputs
from comlad_server.records.round_record import Participation
from comlad_server.setup.loaded import LoadedRun
from comlad_server.training.hooks import RoundHook


def check_local_devices(experiment: Experiment) -> None:
    """Raise ConfigError if the devices run scripts, but no command starts them."""
    if experiment.uses_scripts and experiment.devices.command is None:
        message = (
            '[problem] kind = "script" needs a script for each device; '
            'set devices.command = ["python", "train.py"]'
        )
        raise ConfigError(message, key="devices.command", code="missing")


def script_hooks(run: LoadedRun, coordinator: Coordinator) -> Iterator[RoundHook]:
    """The hooks that record the scripts' sample counts, and the added and retired devices."""
    if weights_by_samples(run.experiment.problem):
        yield _SampleCounts(coordinator)
    yield _MembershipRecorder(coordinator)


class _SampleCounts(RoundHook):
    """Reads the sample count of each reply. A device's latest count sets its weight.

    The server knows the counts of a built-in problem, but a script knows its count only once it
    has trained.
    """

    name = "samples"

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._recorded = coordinator.roster.samples  # the counts when the last round closed
        self._replayed: Mapping[int, int] = {}  # in a replay, the counts of the open round

    def replay(self, recorded: Participation) -> None:
        self._replayed = recorded.samples

    def received(self, device: int, values: Buffer, indices: bytes, attached: Attachments) -> None:
        if not is_sample_count(attached.samples):
            reason = f"the reply must state its number of samples, {SAMPLE_COUNT_REQUIREMENT}"
            raise MessageError(reason, key="samples")
        count = self._replayed.get(device, attached.samples)
        self._coordinator.handle(inputs.Claimed({device: count}))

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        self._recorded = self._coordinator.roster.samples

    def add_to(self, participation: Participation) -> Participation:
        return structs.replace(participation, samples=self._recorded)


class _MembershipRecorder(RoundHook):
    """Adds the coordinator's membership to the record of each round."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def add_to(self, participation: Participation) -> Participation:
        return structs.replace(participation, membership=Membership.of(self._coordinator.devices))
