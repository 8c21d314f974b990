"""`Method`: all stages of a round, and properties that depend on several of them."""

from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import cast

from numpy.random import Generator

from comlad.algorithms.compression import (
    MASK_KEY_BYTES,
    RUN_KEY_BYTES,
    HasMaskKeys,
    Sparsifier,
    chain_stages,
    first_stage_capabilities,
    mask_scope,
)
from comlad.algorithms.estimators import aggregates_messages
from comlad.plugins.copies import ComponentCopies
from comlad.rng import RandomStream, server_key
from comlad.rounds.stages.method import DeviceMethod
from comlad_server.training.stages.aggregator import RoundAggregator
from comlad_server.training.stages.downlink import DownlinkStage
from comlad_server.training.stages.optimizer import ServerOptimizer


@dataclass(frozen=True, eq=False)
class Method(DeviceMethod):
    """All stages of a round."""

    downlink: DownlinkStage
    aggregator: RoundAggregator
    optimizer: ServerOptimizer
    seed: int  # the seed of the server's random streams
    secret_key: bytes | None = field(default=None, repr=False)  # see `aggregator_key`
    claim_bytes: int = 0  # the size of each reply's sample count, if it needs one
    robust_buffers: bool = True  # buffers get the median of the replies instead of their mean

    def with_live_components(self, copies: ComponentCopies) -> Method:
        """The stages for the server's real rounds in one run, which have their own plug-ins."""
        aggregation = copies.of("aggregator", self.aggregator.aggregation)
        step = copies.of("step", self.optimizer.step)
        return replace(
            self,
            estimator=copies.of("estimator", self.estimator),
            compressor=copies.of("compressor", self.compressor),
            aggregator=replace(self.aggregator, aggregation=aggregation),
            optimizer=replace(self.optimizer, step=step),
        )

    @cached_property
    def aggregator_key(self) -> bytes:
        """The aggregator's `context.key`: the run's secret key, or otherwise one from the seed."""
        return self.secret_key or server_key(self.seed, RandomStream.AGGREGATOR_KEY)

    @property
    def extra_bytes(self) -> int:
        """The size of a payload beyond its compressed vector: the claims and the buffers."""
        return self.claim_bytes + self.initial_buffers.nbytes

    @cached_property
    def max_payload_bytes(self) -> int:
        """The size of the largest payload that a device may send in any round."""
        sizes = [compressor.max_bytes(self.width) for compressor in self.possible_compressors]
        return max(sizes) + self.extra_bytes

    def expected_changes(self, senders: int) -> int:
        """Predict the number of coordinates that a step changes after this many replies.

        Devices without a shared mask are assumed to choose their coordinates independently. The
        updates of top-k overlap more than that, so they change fewer coordinates.
        """
        dimension = self.local.objective.dimension
        sparsifier = chain_stages(self.compressor)[0]
        keeps_sparsity = aggregates_messages(self.estimator) and self.optimizer.preserves_zeros
        if not (isinstance(sparsifier, Sparsifier) and keeps_sparsity):
            return dimension

        kept = sparsifier.kept_count(self.width)
        if mask_scope(sparsifier) == "round":
            return min(kept, dimension)
        unsent_fraction = (1 - kept / self.width) ** senders
        return max(round(dimension * (1 - unsent_fraction)), 1)

    @property
    def derives_mask_keys(self) -> bool:
        """True if devices compute each round's mask key from `run_key`."""
        return first_stage_capabilities(self.compressor).derivable_keys

    @property
    def run_key(self) -> bytes:
        """The bytes that all mask keys have in common; requires `derives_mask_keys`."""
        return self._cyclic_mask_key(round=0)[:RUN_KEY_BYTES]

    def _cyclic_mask_key(self, round: int) -> bytes:
        sparsifier = cast("HasMaskKeys", chain_stages(self.compressor)[0])
        return sparsifier.mask_key(self.seed, round)

    def draw_mask_keys(self, rng: Generator, round: int) -> tuple[bytes, tuple[bytes, ...]]:
        """Draw the keys from which a sparsifier derives its random masks in this round.

        Returns:
            The key of the mask that all devices share, and a tuple with one key per device. The
                sparsifier uses at most one of the two, and an unused one is empty.
        """
        scope = mask_scope(self.compressor)
        if scope == "device":
            return b"", self.draw_device_mask_keys(rng)
        if scope == "none":
            return b"", ()

        # Draw a key even if a cyclic mask has its own, so that later draws from `rng` do not shift.
        shared_key = rng.bytes(MASK_KEY_BYTES)
        if first_stage_capabilities(self.compressor).cyclic_mask:
            shared_key = self._cyclic_mask_key(round)
        return shared_key, ()

    def draw_full_round(self, rng: Generator, has_replies: bool) -> bool:
        """Decide whether devices use all their samples in this round, for variance reduction.

        If the estimator has full rounds, every round is full until a reply has been accepted.
        """
        probability = self.estimator.full_round_probability
        if probability <= 0:
            return False
        if not has_replies:
            return True
        return bool(rng.random() < probability)
