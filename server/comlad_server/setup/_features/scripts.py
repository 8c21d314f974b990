"""Set up [problem] kind = "script": the devices' own training scripts compute the updates."""

from collections.abc import Mapping
from dataclasses import replace

from msgspec import structs

from comlad.algorithms.aggregation import SAMPLE_COUNT_REQUIREMENT, is_sample_count
from comlad.algorithms.compression import SAMPLES_BYTES, Attachments, Buffer
from comlad.errors import ConfigError, MessageError
from comlad.problems.datasets import weights_by_samples
from comlad.rounds import ServerState
from comlad_server.coordinator import Coordinator, inputs
from comlad_server.hooks import HookContext, RoundHook
from comlad_server.records import Participation
from comlad_server.setup._loaded import Feature, Hooks
from comlad_server.stages import Method


class TrainingScripts(Feature):
    def check_local_devices(self) -> None:
        if self.experiment.devices.command is None:
            message = (
                '[problem] kind = "script" needs a script for each device; set devices.command = '
                '["python", "train.py"], or start comlad-server and the scripts yourself'
            )
            raise ConfigError(message, key="devices.command", code="missing")

    def adapt(self, method: Method) -> Method:
        is_weighted = weights_by_samples(self.experiment.problem)
        return replace(method, claim_bytes=SAMPLES_BYTES) if is_weighted else method

    def hooks(self, method: Method, context: HookContext) -> Hooks:
        if not weights_by_samples(self.experiment.problem):
            return []
        return [_SampleCounts(context.coordinator)]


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
