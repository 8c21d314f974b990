"""A round while it waits for replies, and once it has closed."""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from comlad.rounds.evaluation import MetricReport
from comlad.rounds.plan import ServerState
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.records.metrics import DeviceEvaluation
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.device_notes import RoundNotes
from comlad_server.training.inbox import Inbox
from comlad_server.training.replies import Replies
from comlad_server.training.round import RoundOutcome

DeviceIds = Collection[int]
# Aggregates the replies of a round, and returns the new state. It may be called only once.
RoundStep = Callable[[], tuple[ServerState, RoundOutcome]]


class OpenRound:
    """A round that is waiting for replies."""

    def __init__(
        self,
        replies: Replies,
        broadcast: Broadcast,
        state: ServerState,
        is_measured: bool,
        sample_weight: int,
    ) -> None:
        self.replies = replies
        self.broadcast = broadcast
        self.is_measured = is_measured  # its record gets each reply's latency, norm and distance
        self.sample_weight = sample_weight  # positive if `InfluenceSampling` has drawn the round
        self.plan = replies.plan
        self.cohort = replies.cohort
        self.estimator_states = state.estimator_states  # before the round, for devices to recover
        self.discarded = state.discarded  # the number of rounds that earlier rollbacks have undone
        # The time from the broadcast to the reply, keyed by the device ids of each process.
        self.reply_seconds: dict[tuple[int, ...], float] = {}
        self.byte_count = ByteCount(replies.method.device_count)
        self.inbox = Inbox(replies, self.byte_count)


class RoundClaims(NamedTuple):
    """The devices' unverified statements at the end of a round, by device id."""

    samples: Mapping[int, int] = {}  # the numbers of training samples
    reports: Mapping[int, MetricReport] = {}


NO_CLAIMS = RoundClaims()


class ClosedRound(NamedTuple):
    """A round whose step is complete, with the facts that the next round would overwrite."""

    opened: OpenRound
    state: ServerState  # after the round
    outcome: RoundOutcome
    samples: Mapping[int, int]  # the counts that are known after the round
    absent: list[int]  # the devices that were not connected when the round closed
    claims: RoundClaims = NO_CLAIMS
    notes: RoundNotes = RoundNotes()
    device_evaluation: DeviceEvaluation | None = None  # of the model that the round started from

    @property
    def rolled_back(self) -> int:
        """The number of rounds that a rollback has undone in this round; normally 0."""
        return self.state.discarded - self.opened.discarded
