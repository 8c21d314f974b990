"""An experiment: its parts, and the checks that they fit together."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from comlad.aggregation import Aggregation, UsesTrustedDevice, Weighting
from comlad.attacks import ATTACKS, Attack, ChecksDevices, ReportsNoEffect, UsesHonestVectors
from comlad.coding import CODINGS, Coding, Cyclic, DecodableCoding
from comlad.compression import Compressor
from comlad.config import error_context, invalid, require
from comlad.datasets import Data, SampleData, is_on_devices, weights_by_samples, with_copies
from comlad.estimators import ESTIMATORS, Estimator, is_stateful, keeps_device_state
from comlad.experiment._audit_table import Audit
from comlad.experiment._devices import Devices, Downlink, Local, Sampling, byzantine_devices
from comlad.experiment._evaluation import Evaluation
from comlad.experiment._privacy_table import Privacy
from comlad.experiment._start import start_warnings
from comlad.problems import Problem
from comlad.rng import Stream, run_generator
from comlad.steps import Step

# An expected number of such rounds in a run that needs no warning.
_RARE = 0.01


@dataclass(frozen=True, slots=True)
class Command:
    """An attack that is an external program: `[attack] command = ["./my-attacker"]`.

    One process is started for each Byzantine device, with COMLAD_SERVER (HOST:PORT) and
    COMLAD_DEVICE (the id) in its environment. It speaks the protocol of proto/comlad/v1.

    Args:
        command: The program and its arguments.
    """

    command: tuple[str, ...]

    def __post_init__(self) -> None:
        require(bool(self.command), "command", [], "must name a program")


@dataclass(frozen=True, slots=True)
class Experiment:
    """Everything that determines the result of a run.

    Each part checks its own parameters; this class checks them against each other.
    """

    name: str
    seed: int
    rounds: int
    devices: Devices
    problem: Problem
    coding: Coding
    estimator: Estimator
    compressor: Compressor
    aggregator: Aggregation
    attack: Attack | Command | None
    step: Step
    downlink: Downlink
    sampling: Sampling = field(default_factory=Sampling)
    evaluation: Evaluation = field(default_factory=Evaluation)
    local: Local = field(default_factory=Local)
    start_from: str | None = None
    audit: Audit | None = None
    privacy: Privacy | None = None

    def __post_init__(self) -> None:
        require(self.name.strip() != "", "name", self.name, "must not be empty")
        require(0 <= self.seed < 2**63, "seed", self.seed, "must be from 0 to 2^63 − 1")
        require(1 <= self.rounds < 2**32, "rounds", self.rounds, "must be at least 1")
        requirement = "must be 0 without an [attack], which says what the Byzantine devices send"
        count = self.devices.byzantine_count
        require(not count or self.attack is not None, "[devices] byzantine", count, requirement)
        if isinstance(self.attack, Command):
            requirement = "must be false with [attack] command, which is Byzantine in every round"
            require(not self.devices.redraw, "[devices] redraw", self.devices.redraw, requirement)
        with error_context("[coding]"):
            self.coding.check(self.devices.count)
        if self.privacy is not None:
            self._check_privacy(self.privacy)
        if self.audit is not None:
            self.audit.check(self.problem, self.devices.participants)
        if is_on_devices(self.problem):
            self._check_data_on_devices()
        if isinstance(self.problem, SampleData):
            self._check_subsets(self.problem)
        self._check_weights()
        with error_context("[aggregator]"):
            self.aggregator.check_run(self.devices.participants, self.devices.tolerated_per_round)
            self._check_trusted_device()
        if isinstance(self.coding, DecodableCoding):
            corrected, f = self.coding.max_byzantine(self.devices.count), self.devices.tolerated
            requirement = f"must be at most {corrected}, as many as [coding] corrects"
            require(f <= corrected, "[devices] tolerate", f, requirement)
            self._check_decodable()
        if self.devices.per_round is not None:
            self._check_participants()
        self._check_local_steps()
        if isinstance(self.attack, ChecksDevices):
            with error_context("[attack]"):
                self.attack.check(self.devices.participants)

    @property
    def keeps_subsets(self) -> bool:
        """True if device k computes subset k, and no other, in all rounds."""
        return self.coding == Cyclic(load=1, tasks="fixed")

    @property
    def reassigns_subsets(self) -> bool:
        """True if devices keep their subsets, but take turns at those of devices that are out."""
        if self.audit is None or not self.audit.reassign or not self.keeps_subsets:
            return False
        # A weight belongs to a device. An omniscient attacker must be told the others' subsets.
        return not weights_by_samples(self.problem) and self.downlink.permutation != "own"

    def weighting(self, stated: Mapping[int, int]) -> Weighting:
        """The weights of devices that state these numbers of samples, by id."""
        devices, is_central = self.devices, not is_on_devices(self.problem)
        tolerate = devices.byzantine_count if devices.tolerate is None else devices.tolerate
        certified = dict(enumerate(devices.samples or ()))
        return Weighting.of(stated, tolerate, certified, devices.cap, are_true=is_central)

    def load_data(self) -> Data:
        """Read the problem's data, with a subset for each device as `split_among` says.

        Raises:
            ConfigError: The data cannot be read, or not be split like this.
        """
        problem, devices = self.problem, self.devices
        would_be_lost = self.keeps_subsets and devices.byzantine_count and not devices.redraw
        if not (would_be_lost and isinstance(problem, SampleData) and problem.splits_among_honest):
            return problem.load(devices.count, self.seed)
        byzantine = byzantine_devices(devices, self.seed)
        data = problem.load(devices.count - len(byzantine), self.seed)
        seed = self.seed if problem.data_seed is None else problem.data_seed
        return with_copies(data, byzantine, run_generator(seed, Stream.COPIES))

    def _check_privacy(self, privacy: Privacy) -> None:
        batch, audited = self.sampling.batch_size, self.audit is not None
        privacy.check_parts(self.coding, self.estimator, batch, self.local, audited)
        privacy.check_kind(self.problem)
        privacy.check_attack(self.attack)
        right = "must be false in a protected run: comlad-byzantine protects no records"
        require(not (privacy.is_protected and self.devices.redraw), "[devices] redraw", True, right)

    def _check_weights(self) -> None:
        """Some keys need weights by samples, and some rules have none."""
        devices, key = self.devices, "[devices] tolerate"
        if not weights_by_samples(self.problem):
            unless = 'unless [problem] weights = "samples"'
            for name, value in (("samples", devices.samples), ("cap", devices.cap)):
                require(value is None, f"[devices] {name}", value, f"must be left out {unless}")
            requirement = f"is less than one of {devices.count} devices; must be more {unless}"
            require(
                devices.tolerated > 0 or not devices.tolerate, key, devices.tolerate, requirement
            )
            return
        with error_context("[aggregator]"):
            self.aggregator.check_weighted()
        if devices.per_round is not None and isinstance(devices.tolerate, float):
            reason = "a share of all samples may be most of a round's"
            raise invalid(key, devices.tolerate, f"must be a whole number with per_round: {reason}")
        self.weighting({}).check(self.aggregator, key)

    def _check_participants(self) -> None:
        """Some methods need every device in every round."""
        estimator, attack = self.estimator, self.attack
        needs_all = {
            "[coding] is decoded, which needs": isinstance(self.coding, DecodableCoding),
            "the rule's trusted device must take part, so that it needs": isinstance(
                self.aggregator.rule, UsesTrustedDevice
            ),
            f"[estimator] {ESTIMATORS.kind_of(estimator)} needs": estimator.uses_previous,
            "an attacker that computes the other devices' [estimator] needs": (
                keeps_device_state(estimator)
                and isinstance(attack, UsesHonestVectors)
                and attack.uses_honest_vectors
            ),
        }
        for reason, applies in needs_all.items():
            requirement = f"must be left out: {reason} all devices in every round"
            require(not applies, "[devices] per_round", self.devices.per_round, requirement)

    def _check_local_steps(self) -> None:
        """Pseudo-gradients depend on the model's path, not on one model."""
        if self.estimator.uses_last_model or self.estimator.full_round_probability:
            kind = ESTIMATORS.kind_of(self.estimator)
            requirement = f"must be 1: [estimator] {kind} compares the gradients of two models"
            require(self.local.steps == 1, "[local] steps", self.local.steps, requirement)

    def _check_data_on_devices(self) -> None:
        """With data of its own a device can compute the gradients of its own subset only."""
        requirement = 'must be left out with [problem] data = "devices", or kind = "cyclic" with '
        requirement += 'load = 1 and tasks = "fixed": a device has only its own data'
        coding = CODINGS.write(self.coding)
        require(self.keeps_subsets, "[coding]", coding, requirement)
        requirement = 'must be false with [problem] data = "devices": the server has none of it'
        require(not self.evaluation.gradients, "[evaluation] gradients", True, requirement)

    def _check_subsets(self, problem: SampleData) -> None:
        """Some keys of the data need devices that keep their subsets."""
        unless = 'unless each device keeps one subset ([coding] load = 1, tasks = "fixed")'
        if problem.split_among == "honest" and (self.devices.redraw or not self.keeps_subsets):
            requirement = f'must be "all" {unless} and [devices] redraw is false'
            raise invalid("[problem] split_among", "honest", requirement)
        if weights_by_samples(problem) and not self.keeps_subsets:
            raise invalid("[problem] weights", "samples", f'must be "scaled" or "equal" {unless}')

    def _check_decodable(self) -> None:
        """To decode a gradient code, all devices must compute the same gradients of a subset."""
        kind, batch = ESTIMATORS.kind_of(self.estimator), self.sampling.batch_size
        requirement = "must be plain: [coding] is decoded, which needs the gradients of one round"
        require(not is_stateful(self.estimator), "[estimator] kind", kind, requirement)
        requirement = "must be left out: [coding] is decoded, which needs equal gradients"
        require(batch is None, "[sampling] batch_size", batch, requirement)

    def _check_trusted_device(self) -> None:
        rule = self.aggregator.rule
        if isinstance(rule, UsesTrustedDevice) and not self.devices.redraw:
            byzantine = rule.trusted in byzantine_devices(self.devices, self.seed)
            require(not byzantine, "trusted", rule.trusted, "must not be a Byzantine device")


def experiment_warnings(experiment: Experiment) -> list[str]:
    """Warn of rounds with more Byzantine devices than the rule can withstand, or of no attack."""
    return [
        *_participant_warnings(experiment),
        *_split_warnings(experiment.problem),
        *_rule_warnings(experiment),
        *_attack_warnings(experiment),
        *(experiment.privacy.warnings() if experiment.privacy else ()),
        *start_warnings(experiment.start_from, experiment.problem, experiment.seed),
    ]


def _split_warnings(problem: object) -> list[str]:
    if not isinstance(problem, SampleData) or problem.split is not None:
        return []
    return [
        f'[problem] {key} has no effect, since split is missing: must be with split = "{split}"'
        for key, split in (("alpha", "dirichlet"), ("similarity", "similarity"))
        if getattr(problem, key) != getattr(SampleData(), key)
    ]


def _rule_warnings(experiment: Experiment) -> list[str]:
    devices, aggregator = experiment.devices, experiment.aggregator
    if devices.tolerate is None and not devices.byzantine_count and aggregator.uses_f:
        return [
            "[devices] tolerate is missing and byzantine = 0: the rule expects f = 0 Byzantine "
            "devices, with which most rules are the mean; must be the f to defend against"
        ]
    if weights_by_samples(experiment.problem):  # `Weighting.warnings` knows the samples
        if not hasattr(experiment.attack, "aggregator"):
            return []
        return ["[attack] is tuned against the rule without weights, and may be weak with them"]
    warning = aggregator.warning(devices.participants, devices.tolerated_per_round)
    return [] if warning is None else [f"[aggregator] {warning}"]


def _participant_warnings(experiment: Experiment) -> list[str]:
    devices = experiment.devices
    expected = devices.tolerated_per_round
    if (probability := devices.probability_of_more(expected)) * experiment.rounds < _RARE:
        return []
    return [
        f"[devices] per_round = {devices.per_round}: with {devices.tolerated} of {devices.count} "
        f"devices Byzantine, more than {expected} take part in one round of "
        f"{round(1 / probability):,}, which no rule withstands; must be more devices"
    ]


def _attack_warnings(experiment: Experiment) -> list[str]:
    attack, devices = experiment.attack, experiment.devices
    if attack is None:
        return []
    if devices.byzantine_count == 0:
        return ["[devices] byzantine = 0: [attack] has no effect; must be at least 1"]
    if isinstance(attack, Command) or not isinstance(attack, ReportsNoEffect):
        return []
    reason = attack.no_effect(devices.participants, experiment.rounds)
    return [] if reason is None else [f"[attack] {ATTACKS.kind_of(attack)} has no effect: {reason}"]
