"""The compatibility table: the features that cannot be combined, with the reason and the fix.

The table is checked when an experiment is read, and again by every device that joins a private run.
docs/reference/compatibility.md is generated from it. Combinations that work but train poorly are
not listed here; they get a warning.
"""

from collections.abc import Callable
from typing import Literal, NamedTuple

from comlad.algorithms.aggregation import Aggregation, UsesTrustedDevice
from comlad.algorithms.attacks import PoisonsData
from comlad.algorithms.coding import Coding, Cyclic, DecodableCoding
from comlad.algorithms.compression import (
    Compressor,
    RoundRobin,
    chain_stages,
    mask_scope,
    preserved_structure,
)
from comlad.algorithms.estimators import (
    ESTIMATORS,
    Ef14,
    Estimator,
    RoSdhb,
    aggregates_messages,
    keeps_own_model,
)
from comlad.algorithms.optimizers import Step, StreamingSgd
from comlad.errors import ConfigError
from comlad.problems import PROBLEMS, External, Problem
from comlad.problems.datasets import SampleData, is_on_devices, weights_by_samples
from comlad.rounds import AttackTarget, Devices, Evaluation, default_target, needs_commitments
from comlad.rounds.privacy import PRIVATE_ESTIMATORS, PRIVATE_PROBLEMS, Privacy
from comlad.rounds.stages import Local, StateLayout

Runner = Literal["inprocess", "processes", "kubernetes"]


class Setup(NamedTuple):
    """The settings that determine a run's features. A device omits those it does not know."""

    problem: Problem
    coding: Coding
    estimator: Estimator
    compressor: Compressor
    batch_size: int | None
    local: Local
    audited: bool
    privacy: Privacy | None
    attack: object
    devices: Devices = Devices(1)
    aggregator: Aggregation | None = None
    step: Step | None = None
    evaluation: Evaluation = Evaluation()
    attack_target: AttackTarget | None = None
    runner: Runner | None = None
    has_buffers: bool = False  # known only once the model has been built
    has_script_settings: bool = False


class Condition(NamedTuple):
    """A property that a run may have.

    Attributes:
        name: The text that describes the property in messages.
        applies: Returns a true value if a run has the property.
        setting: The `ConfigError.key` that is reported if this condition is the first of a
            conflict. It may be empty if `name` starts with "[table] key", from which the key is
            then derived.
    """

    name: str
    applies: Callable[[Setup], object]
    setting: str = ""

    @property
    def key(self) -> str:
        if self.setting:
            return self.setting
        table_and_key = self.name.split()[:2]
        return ".".join(word.strip("[]") for word in table_and_key)


class Conflict(NamedTuple):
    """Condition `a` cannot be combined with condition `b`, or requires it."""

    kind: str  # "impossible", "not implemented" or "required"
    a: Condition
    b: Condition
    reason: str
    fix: str

    def __str__(self) -> str:
        relation = "requires" if self.kind == "required" else "cannot be combined with"
        return f"{self.a.name} {relation} {self.b.name}: {self.reason}; {self.fix}"


def check_compatibility(setup: Setup) -> None:
    """Raise ConfigError for the first row of the table that applies."""
    for row in CONFLICTS:
        if row.kind == "required":
            is_violated = not row.b.applies(setup) and row.a.applies(setup)
        else:
            is_violated = row.b.applies(setup) and row.a.applies(setup)
        if is_violated:
            raise ConfigError(str(row), key=row.a.key, code="conflict")


def has_validation(problem: Problem) -> bool:
    """Return True if the problem gives the server a validation loss."""
    return isinstance(problem, SampleData | External) and problem.validation is not None


def _targets_messages(setup: Setup) -> bool:
    target = setup.attack_target or default_target(setup.estimator)
    return setup.attack is not None and target == "message"


def _has_unlimited_counts(setup: Setup) -> bool:
    """Return True if attackers are expected, and devices may report any sample count."""
    devices = setup.devices
    are_self_reported = is_on_devices(setup.problem) or isinstance(setup.problem, External)
    is_limited = devices.samples is not None or devices.cap is not None
    return bool(devices.tolerate) and are_self_reported and not is_limited


def _is_builtin_without_clipping(setup: Setup) -> bool:
    kind = PROBLEMS.kind_of(setup.problem)
    return kind in PROBLEMS.builtin and kind not in PRIVATE_PROBLEMS


def _is_like_marina(setup: Setup) -> bool:
    """Return True if the estimator builds on the last aggregate, or has uncompressed rounds."""
    is_full_round = True
    is_first_update = False
    estimator = setup.estimator
    return estimator.uses_previous or estimator.sends_uncompressed(is_full_round, is_first_update)


def _has_plain_server_momentum(setup: Setup) -> bool:
    """Return True if the server's momentum moves every coordinate in every round."""
    step = setup.step
    has_momentum = getattr(step, "momentum", 0) or getattr(step, "beta1", 0)
    return bool(has_momentum) and not isinstance(step, StreamingSgd)


def _sends_fragments(setup: Setup) -> bool:
    """Return True if each update covers only the next fragment of the model."""
    sparsifier = chain_stages(setup.compressor)[0]
    if not isinstance(sparsifier, RoundRobin):
        return False
    keeps_all = isinstance(sparsifier.keep, float) and sparsifier.keep >= 1
    return not keeps_all


_AUDIT = Condition("[audit]", lambda run: run.audited)
_EARLY_STOPPING = Condition("[evaluation] patience", lambda run: run.evaluation.patience)
_PRIVACY = Condition("[privacy]", lambda run: run.privacy)
_PROTECTED_PRIVACY = Condition(
    '[privacy] mode = "protected"', lambda run: run.privacy and run.privacy.is_protected
)
_PRIVACY_ON_DEVICE_DATA = Condition(
    "[privacy] for the devices' own data",
    lambda run: run.privacy and run.privacy.mode != "simulated" and is_on_devices(run.problem),
    setting="privacy.mode",
)
_DATA_ON_DEVICES = Condition('[problem] data = "devices"', lambda run: is_on_devices(run.problem))
_GPU = Condition(
    "a GPU", lambda run: getattr(run.problem, "device", "cpu") != "cpu", setting="problem.device"
)
_ALL_CORES = Condition("[problem] all_cores", lambda run: getattr(run.problem, "all_cores", False))
_MODEL_BUFFERS = Condition(
    "a model with BatchNorm statistics or other trained buffers",
    lambda run: run.has_buffers,
    setting="problem.model",
)
_HONEST_SPLIT = Condition(
    '[problem] split_among = "honest"',
    lambda run: getattr(run.problem, "split_among", None) == "honest",
)
_SAMPLE_WEIGHTS = Condition(
    '[problem] weights = "samples"', lambda run: weights_by_samples(run.problem)
)
# The next two conditions use allowlists, so that a new component is refused with privacy until it
# has been reviewed. A custom problem is checked later, once its objective exists.
_PROBLEM_WITHOUT_CLIPPING = Condition(
    "a problem without per-sample gradient clipping",
    _is_builtin_without_clipping,
    setting="problem.kind",
)
_NON_PRIVATE_ESTIMATOR = Condition(
    "a variance-reduced or custom estimator",
    lambda run: ESTIMATORS.kind_of(run.estimator) not in PRIVATE_ESTIMATORS,
    setting="estimator.kind",
)
_SHARED_SUBSETS = Condition(
    "[coding] with redundant or changing tasks",
    lambda run: run.coding != Cyclic(load=1, tasks="fixed"),
    setting="coding",
)
_ONE_FIXED_SUBSET = Condition(
    "coding.load = 1 and fixed tasks",
    lambda run: not _SHARED_SUBSETS.applies(run),
    setting="coding",
)
_DRACO = Condition("DRACO", lambda run: isinstance(run.coding, DecodableCoding), setting="coding")
_CUSTOM_CODING = Condition(
    "a custom gradient code", lambda run: type(run.coding) is not Cyclic, setting="coding.kind"
)
_MINIBATCHES = Condition("[sampling] batch_size", lambda run: run.batch_size)
_LOCAL_STEPS = Condition("[local] steps > 1", lambda run: run.local.steps > 1)
_TIME_BUDGET = Condition("[local] budget_s", lambda run: run.local.budget_s)
_LOCAL_OPTIMIZER = Condition("[local] optimizer", lambda run: run.local.optimizer)
_ERROR_INTO_MODEL = Condition(
    '[estimator] into = "model"', lambda run: keeps_own_model(run.estimator)
)
_REPLICATED_STATE = Condition(
    "an estimator whose state the server mirrors", lambda run: run.estimator.replicated
)
_ATTACK_ON_MESSAGES = Condition('[attack] replaces = "message"', _targets_messages)
_STATEFUL_ESTIMATOR = Condition(
    "a stateful estimator", lambda run: any(run.estimator.state_size), setting="estimator.kind"
)
_VARIANCE_REDUCED = Condition(
    "a variance-reduced estimator",
    lambda run: run.estimator.uses_last_model or run.estimator.full_round_probability,
    setting="estimator.kind",
)
_MARINA = Condition("byz-vr-marina", _is_like_marina)
_RANDOM_COMPRESSOR = Condition(
    "a compressor with per-device randomness",
    lambda run: preserved_structure(run.compressor) == "nothing",
    setting="compressor",
)
_TRUSTED_DEVICE = Condition(
    "an aggregator with a trusted device",
    lambda run: run.aggregator and isinstance(run.aggregator.rule, UsesTrustedDevice),
)
_VALIDATING_AGGREGATOR = Condition(
    "an aggregator that uses the validation loss",
    lambda run: run.aggregator and run.aggregator.uses_validation,
    setting="aggregator.kind",
)
_STATEFUL_AGGREGATOR = Condition(
    "an aggregator with per-device state",
    lambda run: run.aggregator and run.aggregator.uses_state,
    setting="aggregator.kind",
)
_VALIDATION = Condition("[problem] validation", lambda run: has_validation(run.problem))
# Unlike other attacks, an external attacker only names a program, and cannot be called.
_EXTERNAL_ATTACK = Condition(
    "[attack] command", lambda run: run.attack is not None and not callable(run.attack)
)
_OMNISCIENT_ATTACK = Condition(
    "an omniscient attack",
    lambda run: getattr(run.attack, "uses_honest_vectors", False),
    setting="attack.kind",
)
_OMNISCIENT_ON_STATE = Condition(
    "an omniscient attack on stateful devices",
    lambda run: (
        _OMNISCIENT_ATTACK.applies(run)
        and StateLayout(run.estimator, run.local.optimizer).on_devices
    ),
)
_REDRAWN_ATTACKERS = Condition("[devices] redraw", lambda run: run.devices.redraw)
_RETIRED_DEVICES = Condition("[devices] retired", lambda run: run.devices.retired)
_DEVICE_SAMPLING = Condition("[devices] per_round", lambda run: run.devices.per_round)
_ASYNCHRONOUS = Condition("[devices] max_staleness", lambda run: run.devices.max_staleness)
_OVERLAP = Condition("[devices] overlap", lambda run: run.devices.overlap)
_GRACE = Condition("[devices] grace", lambda run: run.devices.grace)
_SERVER_MOMENTUM = Condition("plain server momentum", _has_plain_server_momentum)
_STREAMING_STEP = Condition(
    '[step] kind = "streaming-sgd"', lambda run: isinstance(run.step, StreamingSgd)
)
_FRAGMENTS = Condition("round-robin compression", _sends_fragments)
_SERVER_ESTIMATES = Condition(
    "an estimator that keeps estimates on the server",
    lambda run: not aggregates_messages(run.estimator),
)
_PREVIOUS_AGGREGATE = Condition(
    "an aggregator that uses the previous aggregate",
    lambda run: run.aggregator and run.aggregator.uses_previous,
)
_AUDITED_STATE = Condition(
    "[audit] with private device state, such as a momentum",
    lambda run: run.audited and needs_commitments(StateLayout(run.estimator, run.local.optimizer)),
)
_EF14 = Condition("ef14", lambda run: isinstance(run.estimator, Ef14))
_ROSDHB = Condition("rosdhb", lambda run: isinstance(run.estimator, RoSdhb))
_COMMON_MASK = Condition(
    "a mask that all devices share", lambda run: mask_scope(run.compressor) == "round"
)
_VERIFIED_SAMPLES = Condition("[devices] samples", lambda run: run.devices.samples)
_WEIGHT_CAP = Condition("[devices] cap", lambda run: run.devices.cap)
_TOLERATED_FRACTION = Condition(
    "[devices] tolerate as a fraction of the samples",
    lambda run: isinstance(run.devices.tolerate, float) and weights_by_samples(run.problem),
)
_GRADIENT_METRICS = Condition("[evaluation] gradients", lambda run: run.evaluation.gradients)
_SCRIPTS = Condition('[problem] kind = "external"', lambda run: isinstance(run.problem, External))
_CODED_SCRIPTS = Condition(
    "training scripts with [coding]",
    lambda run: _SCRIPTS.applies(run) and _SHARED_SUBSETS.applies(run),
)
_SITE_DATA = Condition(
    'training scripts or [problem] data = "devices"',
    lambda run: _SCRIPTS.applies(run) or _DATA_ON_DEVICES.applies(run),
)
_SCRIPT_COMMAND = Condition("[devices] command", lambda run: run.devices.command)
_SCRIPT_SETTINGS = Condition("[script]", lambda run: run.has_script_settings)
_LOCAL_TRAINING = Condition("[local]", lambda run: run.local != Local())
_MODEL_CHANGES = Condition(
    "[local] optimizer or a training script",
    lambda run: _LOCAL_OPTIMIZER.applies(run) or _SCRIPTS.applies(run),
)
_ANY_TRAINING = Condition(
    "local steps or a training script", lambda run: run.local.trains or _SCRIPTS.applies(run)
)
_ATTACK_ON_DATA = Condition(
    "an attack on the data or its gradients",
    lambda run: isinstance(run.attack, PoisonsData) or getattr(run.attack, "uses_gradients", False),
    setting="attack.kind",
)
_SCRIPT_PROCESSES = Condition(
    "training scripts in separate device processes",
    lambda run: _SCRIPTS.applies(run) and run.runner in ("processes", "kubernetes"),
)
_ASYNC_SCRIPTS_WITHOUT_SAMPLES = Condition(
    "training scripts in asynchronous rounds",
    lambda run: _SCRIPTS.applies(run) and run.devices.max_staleness and not run.devices.samples,
)
_UNLIMITED_COUNTS = Condition("unverified sample counts without a cap", _has_unlimited_counts)
_INPROCESS = Condition("the in-process engine", lambda run: run.runner == "inprocess")
_KUBERNETES = Condition("comlad kubernetes", lambda run: run.runner == "kubernetes")

# Reasons and fixes that several rows share.
_ONE_GRADIENT = "privacy accounting covers only one gradient per record and round"
_TWO_MODELS = "it compares the gradients at two models, which local steps do not provide"
_NEEDS_IDENTICAL = "devices that share a subset must send identical vectors"
_USE_WEIGHTS = 'set problem.weights = "samples"'
_USE_SIMULATED = 'set privacy.mode = "simulated"'
_USE_SYNCHRONOUS = "set devices.max_staleness = 0"
_USE_TIME_BUDGET = (
    f"{_USE_SYNCHRONOUS} (with local steps, local.budget_s keeps slow devices on time)"
)
_USE_BUILTIN_ATTACK = 'set attack = { kind = "sign-flip" } or another built-in attack'
_USE_NO_OVERLAP = "set devices.overlap = false"
_USE_TRIMMED_MEAN = 'set aggregator = { kind = "trimmed-mean" }'
_USE_LAD = 'set coding = { kind = "cyclic", load = 3 }'
_USE_GROUP_NORM = "use GroupNorm"
_USE_SCRIPT_TABLE = "put the script's settings in [script]"
_OWN_LOOP = "the script runs its own training loop"
_PRIVATE_ESTIMATOR_NAMES = ", ".join(PRIVATE_ESTIMATORS)
_PRIVATE_PROBLEM_NAMES = ", ".join(PRIVATE_PROBLEMS)

# The three tables below map a pair of conditions to a text of the form "REASON; FIX".
_IMPOSSIBLE = {
    (_DRACO, _SCRIPTS): "decoding needs exact combinations of the subsets' gradients, but a script "
    f"sends the result of its own training; {_USE_LAD}",
    (_CUSTOM_CODING, _SCRIPTS): "a script combines its subsets itself, so the code could not "
    f"encode their gradients; {_USE_LAD}",
    (_SAMPLE_WEIGHTS, _CODED_SCRIPTS): "weights are per device, but the devices share the subsets; "
    'set problem.weights = "equal"',
    (_AUDIT, _SCRIPTS): "the server cannot recompute a script's update; "
    "remove [audit] and use a robust aggregator",
    (_PRIVACY, _SCRIPTS): "comlad cannot bound the influence of a record on a script's update; "
    "remove [privacy] and use Opacus in the script",
    (_LOCAL_TRAINING, _SCRIPTS): f"{_OWN_LOOP}; remove [local], and {_USE_SCRIPT_TABLE}",
    (_MINIBATCHES, _SCRIPTS): f"{_OWN_LOOP}; remove sampling.batch_size, and {_USE_SCRIPT_TABLE}",
    (_VARIANCE_REDUCED, _SCRIPTS): f"{_TWO_MODELS}; remove [estimator]",
    (_GRADIENT_METRICS, _SCRIPTS): f"{_OWN_LOOP}; set evaluation.gradients = false",
    (_ATTACK_ON_DATA, _SCRIPTS): f"only the script can access its data; {_USE_BUILTIN_ATTACK}",
    (
        _OMNISCIENT_ATTACK,
        _SCRIPT_PROCESSES,
    ): "the attack needs the honest updates, which only the other "
    "devices' scripts can compute; "
    "use comlad run --engine inprocess, or an attack such as sign-flip",
    (
        _TOLERATED_FRACTION,
        _ASYNC_SCRIPTS_WITHOUT_SAMPLES,
    ): "the total number of samples is unknown until the "
    "slowest script has replied; "
    "set devices.tolerate = 1 or another number of devices, or set devices.samples",
    (_AUDIT, _PRIVACY): "the server cannot recompute secret noise; remove [audit]",
    (_EARLY_STOPPING, _AUDIT): "an attacker could end the run before an audit catches it; "
    "remove evaluation.patience",
    (_SHARED_SUBSETS, _PRIVACY): "a record would contribute to several updates; remove [coding]",
    (
        _MODEL_BUFFERS,
        _PRIVACY,
    ): f"the buffers would reveal the data without noise; {_USE_GROUP_NORM}",
    (
        _OMNISCIENT_ATTACK,
        _PROTECTED_PRIVACY,
    ): f"the attacker cannot recompute secret noise; {_USE_SIMULATED}",
    (
        _REDRAWN_ATTACKERS,
        _PROTECTED_PRIVACY,
    ): "every device would run comlad-byzantine, which adds no secret noise; "
    "set devices.redraw = false",
    (_AUDIT, _DATA_ON_DEVICES): "the server cannot recompute an update without the data; "
    "remove [audit] and use a robust aggregator",
    (
        _REDRAWN_ATTACKERS,
        _AUDIT,
    ): "every device would attack in some round, so audits would exclude them all; "
    "set devices.redraw = false; for occasional attacks, use attack.schedule",
    (_GPU, _AUDIT): "its floating-point rounding could make honest devices fail an audit; "
    'set problem.device = "cpu"',
    (_ALL_CORES, _AUDIT): "floating-point rounding would depend on the number of cores; "
    "set problem.all_cores = false",
    (_SHARED_SUBSETS, _DATA_ON_DEVICES): "a device has only its own data; remove [coding]",
    (_GRADIENT_METRICS, _DATA_ON_DEVICES): "the server has no training data; "
    "set evaluation.gradients = false",
    (_HONEST_SPLIT, _SHARED_SUBSETS): "Byzantine devices would also compute honest subsets; "
    'set problem.split_among = "all"',
    (_HONEST_SPLIT, _REDRAWN_ATTACKERS): "the set of honest devices changes every round; "
    'set problem.split_among = "all"',
    (_DEVICE_SAMPLING, _TRUSTED_DEVICE): "the trusted device must participate in every round; "
    "remove devices.per_round",
    (_DEVICE_SAMPLING, _MARINA): "each update builds on the previous round, so every device must "
    "participate; remove devices.per_round",
    (
        _ASYNCHRONOUS,
        _EF14,
    ): "ef14 sends increments, and the server would reapply a cached increment "
    f'in every round; {_USE_TIME_BUDGET}, or use estimator.kind = "ef21"',
    (
        _ASYNCHRONOUS,
        _ROSDHB,
    ): f"rosdhb needs a reply from every device in every round; {_USE_SYNCHRONOUS}",
    (
        _ASYNCHRONOUS,
        _COMMON_MASK,
    ): "updates from different rounds would have different coordinates; "
    f"{_USE_TIME_BUDGET}, or let each device choose its own coordinates",
    (_ASYNCHRONOUS, _DRACO): f"decoding needs the gradients of a single model; {_USE_SYNCHRONOUS}",
    (_ASYNCHRONOUS, _MARINA): f"each update builds on the previous round; {_USE_SYNCHRONOUS}",
    (
        _ASYNCHRONOUS,
        _REDRAWN_ATTACKERS,
    ): "the cache would collect attacks from more than f devices; set devices.redraw = false",
    (_STREAMING_STEP, _SERVER_ESTIMATES): "these estimates cover the whole model in every round; "
    'set estimator = { kind = "ef14" }',
    (_OVERLAP, _ASYNCHRONOUS): "overlap relies on each update counting in exactly one round; "
    f"{_USE_SYNCHRONOUS}",
    (_OVERLAP, _DEVICE_SAMPLING): "a device does not know whether the next round will draw it; "
    "remove devices.per_round",
    (_OVERLAP, _GRACE): "a device that has missed a round loses its head start, and would stay "
    "behind the median; remove devices.grace",
    (_OVERLAP, _SERVER_MOMENTUM): "the momentum amplifies the delay, and training gets much worse; "
    'set step = { kind = "sgd", learning_rate = 1.0, momentum = 0.0 }, '
    'or use preset = "streaming-diloco"',
    (
        _OVERLAP,
        _ROSDHB,
    ): "a device cannot tell how the server's momentum uses its message; remove [estimator]",
    (_TOLERATED_FRACTION, _DEVICE_SAMPLING): "that fraction could be a majority within one round; "
    "set devices.tolerate = 1 or another number of devices",
    (_TOLERATED_FRACTION, _UNLIMITED_COUNTS): "one device could claim most of the samples; "
    "set devices.tolerate = 1 or another number of devices, set devices.samples to verified "
    "counts, or set devices.cap to a share between 1 / devices.count and devices.tolerate",
    (
        _LOCAL_OPTIMIZER,
        _DRACO,
    ): f"{_NEEDS_IDENTICAL}, but their optimizer states differ; remove [local]",
    (_TIME_BUDGET, _DRACO): f"{_NEEDS_IDENTICAL}, but their speeds differ; remove local.budget_s",
    (
        _STATEFUL_ESTIMATOR,
        _DRACO,
    ): "decoding needs the gradients of a single round; remove [estimator]",
    (_RANDOM_COMPRESSOR, _DRACO): f"{_NEEDS_IDENTICAL}; "
    'remove [compressor], or use random-sparsification with index = "common"',
    (_VARIANCE_REDUCED, _LOCAL_OPTIMIZER): f"{_TWO_MODELS}; remove [local]",
    (_VARIANCE_REDUCED, _LOCAL_STEPS): f"{_TWO_MODELS}; set local.steps = 1",
    (
        _ATTACK_ON_MESSAGES,
        _REPLICATED_STATE,
    ): "the attacker's state would no longer match the server's copy; "
    'set attack.replaces = "update"',
    (_REDRAWN_ATTACKERS, _EXTERNAL_ATTACK): "an external attacker is Byzantine in every round; "
    "set devices.redraw = false",
    (_EXTERNAL_ATTACK, _INPROCESS): "an external attacker needs a server to connect to; "
    'use --engine processes, or set attack.kind = "filter" for a filter program',
}
_NOT_IMPLEMENTED = {
    (_LOCAL_OPTIMIZER, _PRIVACY): f"{_ONE_GRADIENT}; remove [local]",
    (_LOCAL_STEPS, _PRIVACY): f"{_ONE_GRADIENT}; set local.steps = 1",
    (_MINIBATCHES, _PRIVACY): "privacy accounting assumes full batches, because the server knows "
    "which samples are drawn; remove sampling.batch_size",
    (_NON_PRIVATE_ESTIMATOR, _PRIVACY): f"{_ONE_GRADIENT}; "
    f'set estimator.kind = "plain" (supported: {_PRIVATE_ESTIMATOR_NAMES})',
    (_PROBLEM_WITHOUT_CLIPPING, _PRIVACY): "the influence of a record would be unbounded; "
    f'set problem.kind = "softmax-regression" (supported: {_PRIVATE_PROBLEM_NAMES})',
    (_MODEL_BUFFERS, _AUDIT): "audits do not recompute buffers; "
    f'{_USE_GROUP_NORM}, or in a vision model set problem.batch_norm = "frozen"',
    (
        _PRIVACY_ON_DEVICE_DATA,
        _KUBERNETES,
    ): "the pods share one data volume and keep no privacy ledger; "
    f"{_USE_SIMULATED}, or let each data owner run comlad-device --ledger",
    (_OVERLAP, _AUDIT): f"audits recompute an update from its round's model; {_USE_NO_OVERLAP}",
    (_STREAMING_STEP, _PREVIOUS_AGGREGATE): "that aggregate belongs to a different fragment; "
    f"{_USE_TRIMMED_MEAN}",
    (_VALIDATING_AGGREGATOR, _ASYNCHRONOUS): "replies that arrive while the server compares its "
    f"candidates would be lost; {_USE_TIME_BUDGET}",
    (_VALIDATING_AGGREGATOR, _AUDIT): "audits expect no pause between a round's replies and its "
    "step; remove [audit]",
    (_STATEFUL_AGGREGATOR, _AUDIT): "a rollback does not restore that state; remove [audit]",
    (_VALIDATING_AGGREGATOR, _DRACO): f"the decoder replaces the aggregator; {_USE_TRIMMED_MEAN}",
    (_STATEFUL_AGGREGATOR, _DRACO): f"the decoder replaces the aggregator; {_USE_TRIMMED_MEAN}",
    (_OVERLAP, _SHARED_SUBSETS): "a device must know its next task in advance; remove [coding]",
    (_DEVICE_SAMPLING, _DRACO): "decoding needs all devices; remove devices.per_round",
    (
        _DEVICE_SAMPLING,
        _OMNISCIENT_ON_STATE,
    ): "the attacker must simulate every honest device in every round; remove devices.per_round",
    (
        _ASYNCHRONOUS,
        _AUDITED_STATE,
    ): "an audited device must upload that state, so rounds would wait for "
    "stragglers and ban devices that are offline; "
    f'{_USE_TIME_BUDGET}, or use estimator.kind = "plain" without a local optimizer',
    (_RETIRED_DEVICES, _OMNISCIENT_ATTACK): "the attacker simulates the devices of all ids; "
    'set attack = { kind = "sign-flip" } or another attack that is not omniscient',
    (_RETIRED_DEVICES, _REDRAWN_ATTACKERS): "the attackers are drawn from all ids; "
    "set devices.redraw = false",
    (_RETIRED_DEVICES, _KUBERNETES): "each id gets a pod; remove devices.retired",
    (_EXTERNAL_ATTACK, _KUBERNETES): f"the pods only run comlad-byzantine; {_USE_BUILTIN_ATTACK}",
}
# The first condition cannot run without the second.
_REQUIRED = {
    (_RETIRED_DEVICES, _SITE_DATA): "otherwise the server splits the data into one subset per id, "
    "and a subset would be lost; remove devices.retired and lower devices.count (--start-from "
    "continues with an earlier run's model)",
    (_VALIDATING_AGGREGATOR, _VALIDATION): "it compares candidate models on the server's own "
    'samples; set problem.validation = "validation.csv", or with training scripts to a '
    '"FILE.py:FUNCTION" that returns the loss of a model',
    (_SCRIPT_COMMAND, _SCRIPTS): "built-in problems need no script; remove devices.command",
    (_SCRIPT_SETTINGS, _SCRIPTS): "only a training script reads these settings; remove [script]",
    (
        _PROTECTED_PRIVACY,
        _DATA_ON_DEVICES,
    ): f"otherwise the server already has the data; {_USE_SIMULATED}",
    (
        _SAMPLE_WEIGHTS,
        _ONE_FIXED_SUBSET,
    ): "weights are per device, so each device must keep a single subset; "
    'set problem.weights = "scaled"',
    (_STREAMING_STEP, _FRAGMENTS): "it selects the fragment of each round; "
    'set step.kind = "sgd", or use preset = "streaming-diloco"',
    (_OVERLAP, _ANY_TRAINING): "a single gradient is not a change of the model; "
    f"{_USE_NO_OVERLAP}, or set local.steps above 1",
    (_VERIFIED_SAMPLES, _SAMPLE_WEIGHTS): f"it limits the devices' weights; {_USE_WEIGHTS}",
    (_WEIGHT_CAP, _SAMPLE_WEIGHTS): f"it limits the devices' weights; {_USE_WEIGHTS}",
    (_ERROR_INTO_MODEL, _MODEL_CHANGES): "without one, an update is a gradient instead of a model "
    'difference; set estimator.into = "update"',
}


def _conflicts(kind: str, table: dict[tuple[Condition, Condition], str]) -> list[Conflict]:
    rows = []
    for (a, b), text in table.items():
        reason, fix = text.split("; ", maxsplit=1)
        rows.append(Conflict(kind=kind, a=a, b=b, reason=reason, fix=fix))
    return rows


CONFLICTS = (
    *_conflicts("impossible", _IMPOSSIBLE),
    *_conflicts("not implemented", _NOT_IMPLEMENTED),
    *_conflicts("required", _REQUIRED),
)
