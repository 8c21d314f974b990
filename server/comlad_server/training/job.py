"""The interface between a session and the setup of a run, so that it needs no experiment."""

from collections.abc import Mapping, Sequence, Set
from typing import Protocol

from comlad.algorithms.estimators import Vector
from comlad.links.fleet import Fleet
from comlad.rounds.device import DeviceGroup
from comlad.rounds.evaluation import Estimates, Evaluation
from comlad.rounds.plan import ServerState
from comlad_server.coordinator import Coordinator
from comlad_server.records.metrics import Metrics
from comlad_server.records.summary import JobSummary
from comlad_server.records.totals import Totals
from comlad_server.training.hooks import HookContext, RoundHook
from comlad_server.training.stages.method import Method
from comlad_server.training.stages.validation_loss import ValidationLoss


class Job(Protocol):
    """The interface through which a session sees a run; `PreparedRun` implements it."""

    @property
    def method(self) -> Method:
        """The stages of each round."""

    @property
    def rounds(self) -> int:
        """T, the configured number of rounds."""

    @property
    def needs_metric_reports(self) -> bool:
        """True if the run has no rounds, and its result is the devices' evaluation of the model."""

    @property
    def evaluation(self) -> Evaluation:
        """The [evaluation] table."""

    @property
    def evaluates_on_server(self) -> bool:
        """False if `evaluate` never returns a metric."""

    @property
    def samples(self) -> Mapping[int, int]:
        """The sample count that each simulated device claims; empty if replies are unweighted."""

    @property
    def uses_scripts(self) -> bool:
        """True if the devices run their own scripts, on data that the server never sees."""

    @property
    def shares_initial_model(self) -> bool:
        """True if devices can compute the initial model themselves."""

    @property
    def fleet(self) -> Fleet | None:
        """The links and speeds of the devices; None if time is not simulated."""

    @property
    def validation_loss(self) -> ValidationLoss | None:
        """The loss on the server's validation samples; None unless the aggregator uses it."""

    @property
    def strike_round(self) -> int:
        """The first harmful round of an attack that waits, such as `sleeper`; otherwise 0."""

    def device_group(self) -> DeviceGroup:
        """Create all N devices; raises ConfigError if they cannot run in this process."""

    def initial_model(self) -> Vector:
        """Return the initial model x_0, shape (Q,), where Q is the number of parameters."""

    def initial_buffers(self) -> Vector:
        """Return the initial model's B untrained values, such as batch norm statistics."""

    def coordinator(
        self, samples: Mapping[int, int] | None = None, was_absent: Set[int] | None = None
    ) -> Coordinator:
        """Create the coordinator. A resumed run passes the values of its checkpoint."""

    def hooks(self, context: HookContext) -> Sequence[RoundHook]:
        """Create the hooks, from their saved states if the run is resumed."""

    def evaluate(
        self, model: Vector, estimates: Estimates | None = None, buffers: Vector | None = None
    ) -> Metrics:
        """Evaluate a model with its buffers. This may run in a different thread."""

    def summarize(
        self,
        state: ServerState,
        samples: Mapping[int, int],
        initial: Metrics,
        totals: Totals,
    ) -> JobSummary:
        """The job's part of the summary."""

    def attacking_devices(self, round: int) -> Set[int]:
        """The devices on which the experiment's attack is active in a round."""
