"""The compatibility table: the features that cannot be combined, with the reason and the fix.

The table is checked when an experiment is read, and again by every device that joins a private run.
docs/reference/compatibility.md is generated from it. Combinations that work but train poorly are
not listed here; they get a warning.
"""

from collections.abc import Callable
from typing import Literal, NamedTuple

from comlad.aggregation import Aggregation, UsesTrustedDevice
from comlad.attacks import PoisonsData
from comlad.audit import needs_commitments
from comlad.coding import Coding, Cyclic, DecodableCoding
from comlad.compression import Compressor, mask_scope, preserved_structure
from comlad.datasets import is_on_devices, weights_by_samples
from comlad.engine import AttackTarget, Devices, default_target
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS, Ef14, Estimator, RoSdhb, keeps_own_model
from comlad.method import Local, StateLayout
from comlad.privacy import PRIVATE_ESTIMATORS, PRIVATE_PROBLEMS, Privacy
from comlad.problems import PROBLEMS, External, Problem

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
    measures_gradients: bool = False
    runner: Runner | None = None
    attack_target: AttackTarget | None = None
    has_buffers: bool = False  # known only once the model has been built
    stops_early: bool = False


class Feature(NamedTuple):
    """A property of a run: its name in messages, the setting that causes it, and its test."""

    name: str
    key: str
    applies: Callable[[Setup], object]


class Conflict(NamedTuple):
    """Feature `a` cannot be combined with feature `b`; if `requires`, it cannot run without `b`."""

    a: Feature
    b: Feature
    reason: str
    fix: str
    kind: Literal["impossible", "not implemented"] = "impossible"
    requires: bool = False

    def __str__(self) -> str:
        relation = "requires" if self.requires else "cannot be combined with"
        return f"{self.a.name} {relation} {self.b.name}: {self.reason}; {self.fix}"


def check_compatibility(setup: Setup) -> None:
    """Raise ConfigError for the first row of the table that applies."""
    for row in CONFLICTS:
        if bool(row.b.applies(setup)) != row.requires and row.a.applies(setup):
            raise ConfigError(str(row), key=row.a.key, code="conflict")


def _is_omniscient(setup: Setup) -> bool:
    return getattr(setup.attack, "uses_honest_vectors", False)


def _targets_messages(setup: Setup) -> bool:
    target = setup.attack_target or default_target(setup.estimator)
    return setup.attack is not None and target == "message"


_AUDIT = Feature("[audit]", "audit", lambda s: s.audited)
_PATIENCE = Feature("[evaluation] patience", "evaluation.patience", lambda s: s.stops_early)
_PRIVACY = Feature("[privacy]", "privacy", lambda s: s.privacy)
_PROTECTED = Feature(
    '[privacy] mode = "protected"', "privacy.mode", lambda s: s.privacy and s.privacy.is_protected
)
_PRIVATE_DATA = Feature(
    "[privacy] for the devices' own data",
    "privacy.mode",
    lambda s: s.privacy and s.privacy.mode != "simulated" and is_on_devices(s.problem),
)
_OWN_DATA = Feature(
    '[problem] data = "devices"', "problem.data", lambda s: is_on_devices(s.problem)
)
_GPU = Feature("a GPU", "problem.device", lambda s: getattr(s.problem, "device", "cpu") != "cpu")
_ALL_CORES = Feature(
    "[problem] all_cores", "problem.all_cores", lambda s: getattr(s.problem, "all_cores", False)
)
_BUFFERS = Feature(
    "a model with BatchNorm statistics or other trained buffers",
    "problem.model",
    lambda s: s.has_buffers,
)
_HONEST_SPLIT = Feature(
    '[problem] split_among = "honest"',
    "problem.split_among",
    lambda s: getattr(s.problem, "split_among", None) == "honest",
)
_WEIGHTS = Feature(
    '[problem] weights = "samples"', "problem.weights", lambda s: weights_by_samples(s.problem)
)
# Privacy uses allowlists, so a new component is refused until it has been reviewed. A custom
# problem is checked later, once its objective exists.
_UNCLIPPED = Feature(
    "a problem without per-sample gradient clipping",
    "problem.kind",
    lambda s: PROBLEMS.kind_of(s.problem) in PROBLEMS.builtin.keys() - PRIVATE_PROBLEMS,
)
_UNREVIEWED = Feature(
    "a variance-reduced or custom estimator",
    "estimator.kind",
    lambda s: ESTIMATORS.kind_of(s.estimator) not in PRIVATE_ESTIMATORS,
)
_SHARED = Feature(
    "[coding] with redundant or redrawn tasks", "coding", lambda s: s.coding != Cyclic(1, "fixed")
)
_UNSHARED = Feature("coding.load = 1 and fixed tasks", "coding", lambda s: not _SHARED.applies(s))
_DRACO = Feature("DRACO", "coding.kind", lambda s: isinstance(s.coding, DecodableCoding))
_MINIBATCHES = Feature("[sampling] batch_size", "sampling.batch_size", lambda s: s.batch_size)
_LOCAL_STEPS = Feature("[local] steps > 1", "local.steps", lambda s: s.local.steps > 1)
_BUDGET = Feature("[local] budget_s", "local.budget_s", lambda s: s.local.budget_s)
_OPTIMIZER = Feature("[local] optimizer", "local.optimizer", lambda s: s.local.optimizer)
_OWN_MODEL = Feature(
    '[estimator] into = "model"', "estimator.into", lambda s: keeps_own_model(s.estimator)
)
_REPLICATED = Feature(
    "an estimator whose state the server mirrors",
    "estimator.kind",
    lambda s: s.estimator.replicated,
)
_ON_MESSAGES = Feature('[attack] replaces = "message"', "attack.replaces", _targets_messages)
_STATEFUL = Feature("a stateful estimator", "estimator.kind", lambda s: any(s.estimator.state_size))
_VARIANCE_REDUCED = Feature(
    "a variance-reduced estimator",
    "estimator.kind",
    lambda s: s.estimator.uses_last_model or s.estimator.full_round_probability,
)
_MARINA = Feature(
    "byz-vr-marina",
    "estimator.kind",
    lambda s: s.estimator.uses_previous or s.estimator.sends_uncompressed(True, False),
)
_RANDOM = Feature(
    "a compressor with per-device randomness",
    "compressor",
    lambda s: preserved_structure(s.compressor) == "nothing",
)
_SEEDED = Feature(
    '[compressor] index = "seeded"',
    "compressor.index",
    lambda s: mask_scope(s.compressor) == "device",
)
_TRUSTED = Feature(
    "an aggregator with a trusted device",
    "aggregator.kind",
    lambda s: s.aggregator and isinstance(s.aggregator.rule, UsesTrustedDevice),
)
_COMMAND = Feature("[attack] command", "attack.command", lambda s: hasattr(s.attack, "command"))
_OMNISCIENT = Feature("an omniscient attack", "attack.kind", _is_omniscient)
_OMNISCIENT_ON_STATE = Feature(
    "an omniscient attack on stateful devices",
    "attack.kind",
    lambda s: _is_omniscient(s) and StateLayout(s.estimator, s.local.optimizer).on_devices,
)
_OMNISCIENT_ON_MESSAGES = Feature(
    "an omniscient attack on compressed messages",
    "attack.kind",
    lambda s: _is_omniscient(s) and _targets_messages(s),
)
_REDRAW = Feature("[devices] redraw", "devices.redraw", lambda s: s.devices.redraw)
_PER_ROUND = Feature("[devices] per_round", "devices.per_round", lambda s: s.devices.per_round)
_CACHE = Feature(
    "[devices] max_staleness", "devices.max_staleness", lambda s: s.devices.max_staleness
)
_AUDITED_STATE = Feature(
    "[audit] with private device state, such as a momentum",
    "audit",
    lambda s: s.audited and needs_commitments(StateLayout(s.estimator, s.local.optimizer)),
)
_INCREMENTS = Feature("ef14", "estimator.kind", lambda s: isinstance(s.estimator, Ef14))
_ROSDHB = Feature("rosdhb", "estimator.kind", lambda s: isinstance(s.estimator, RoSdhb))
_COMMON_MASK = Feature(
    "a mask that all devices share", "compressor", lambda s: mask_scope(s.compressor) == "round"
)
_SAMPLES = Feature("[devices] samples", "devices.samples", lambda s: s.devices.samples)
_CAP = Feature("[devices] cap", "devices.cap", lambda s: s.devices.cap)
_TOLERATED_WEIGHT = Feature(
    "[devices] tolerate as a fraction of the samples",
    "devices.tolerate",
    lambda s: isinstance(s.devices.tolerate, float) and weights_by_samples(s.problem),
)
_GRADIENT_METRICS = Feature(
    "[evaluation] gradients", "evaluation.gradients", lambda s: s.measures_gradients
)
_SCRIPTS = Feature(
    '[problem] kind = "external"', "problem.kind", lambda s: isinstance(s.problem, External)
)
_SCRIPT_COMMAND = Feature("[devices] command", "devices.command", lambda s: s.devices.command)
_LOCAL = Feature("[local]", "local", lambda s: s.local != Local())
_MODEL_CHANGES = Feature(
    "[local] optimizer or a training script",
    "local.optimizer",
    lambda s: _OPTIMIZER.applies(s) or _SCRIPTS.applies(s),
)
_ON_DATA = Feature(
    "an attack on the data or its gradients",
    "attack.kind",
    lambda s: isinstance(s.attack, PoisonsData) or getattr(s.attack, "uses_gradients", False),
)
_SCRIPT_PROCESSES = Feature(
    "training scripts in separate device processes",
    "--engine",
    lambda s: _SCRIPTS.applies(s) and s.runner in ("processes", "kubernetes"),
)
_UNKNOWN_WEIGHTS = Feature(
    "training scripts in asynchronous rounds",
    "devices.max_staleness",
    lambda s: _SCRIPTS.applies(s) and s.devices.max_staleness and not s.devices.samples,
)
_INPROCESS = Feature("the in-process engine", "--engine", lambda s: s.runner == "inprocess")
_KUBERNETES = Feature("comlad kubernetes", "", lambda s: s.runner == "kubernetes")

_NOT_YET: Literal["not implemented"] = "not implemented"
_ONE_GRADIENT = "privacy accounting covers only one gradient per record and round"
_TWO_MODELS = "it compares the gradients at two models, which local steps do not provide"
_IDENTICAL = "devices that share a subset must send identical vectors"
_USE_WEIGHTS = 'set problem.weights = "samples"'
_SIMULATE = 'set privacy.mode = "simulated"'
_SYNCHRONOUS = "set devices.max_staleness = 0"
_WITH_BUDGET = f"{_SYNCHRONOUS} (with local steps, local.budget_s keeps slow devices on time)"
_USE_KIND = 'set attack = { kind = "sign-flip" } or another built-in attack'
_GROUP_NORM = "use GroupNorm"

_OWN_LOOP = "the script runs its own training loop"

CONFLICTS = (
    Conflict(_SHARED, _SCRIPTS, "a script has only its own data", "remove [coding]"),
    Conflict(
        _AUDIT,
        _SCRIPTS,
        "the server cannot recompute a script's update",
        "remove [audit] and use a robust aggregator",
    ),
    Conflict(
        _PRIVACY,
        _SCRIPTS,
        "comlad cannot bound the influence of a record on a script's update",
        "remove [privacy] and use Opacus in the script",
    ),
    Conflict(_LOCAL, _SCRIPTS, _OWN_LOOP, "remove [local]"),
    Conflict(_MINIBATCHES, _SCRIPTS, _OWN_LOOP, "remove sampling.batch_size"),
    Conflict(_VARIANCE_REDUCED, _SCRIPTS, _TWO_MODELS, "remove [estimator]"),
    Conflict(_GRADIENT_METRICS, _SCRIPTS, _OWN_LOOP, "set evaluation.gradients = false"),
    Conflict(_ON_DATA, _SCRIPTS, "only the script can access its data", _USE_KIND),
    Conflict(
        _OMNISCIENT,
        _SCRIPT_PROCESSES,
        "the attack needs the honest updates, which only the other devices' scripts can compute",
        "use comlad run --engine inprocess, or an attack such as sign-flip",
    ),
    Conflict(
        _TOLERATED_WEIGHT,
        _UNKNOWN_WEIGHTS,
        "the total number of samples is unknown until the slowest script has replied",
        "set devices.tolerate = 1 or another number of devices, or set devices.samples",
    ),
    Conflict(
        _SCRIPT_COMMAND,
        _SCRIPTS,
        "built-in problems need no script",
        "remove devices.command",
        requires=True,
    ),
    Conflict(_AUDIT, _PRIVACY, "the server cannot recompute secret noise", "remove [audit]"),
    Conflict(
        _PATIENCE,
        _AUDIT,
        "an attacker could end the run before an audit catches it",
        "remove evaluation.patience",
    ),
    Conflict(_SHARED, _PRIVACY, "a record would contribute to several updates", "remove [coding]"),
    Conflict(_OPTIMIZER, _PRIVACY, _ONE_GRADIENT, "remove [local]", _NOT_YET),
    Conflict(_LOCAL_STEPS, _PRIVACY, _ONE_GRADIENT, "set local.steps = 1", _NOT_YET),
    Conflict(
        _MINIBATCHES,
        _PRIVACY,
        "privacy accounting assumes full batches, because the server knows which samples are drawn",
        "remove sampling.batch_size",
        _NOT_YET,
    ),
    Conflict(
        _UNREVIEWED,
        _PRIVACY,
        _ONE_GRADIENT,
        f'set estimator.kind = "plain" (supported: {", ".join(PRIVATE_ESTIMATORS)})',
        _NOT_YET,
    ),
    Conflict(
        _UNCLIPPED,
        _PRIVACY,
        "the influence of a record would be unbounded",
        f'set problem.kind = "softmax-regression" (supported: {", ".join(PRIVATE_PROBLEMS)})',
        _NOT_YET,
    ),
    Conflict(_BUFFERS, _PRIVACY, "the buffers would reveal the data without noise", _GROUP_NORM),
    Conflict(
        _BUFFERS,
        _AUDIT,
        "audits do not recompute buffers",
        f'{_GROUP_NORM}, or in a vision model set problem.batch_norm = "frozen"',
        _NOT_YET,
    ),
    Conflict(_OMNISCIENT, _PROTECTED, "the attacker cannot recompute secret noise", _SIMULATE),
    Conflict(
        _REDRAW,
        _PROTECTED,
        "every device would run comlad-byzantine, which adds no secret noise",
        "set devices.redraw = false",
    ),
    Conflict(
        _PROTECTED, _OWN_DATA, "otherwise the server already has the data", _SIMULATE, requires=True
    ),
    Conflict(
        _PRIVATE_DATA,
        _KUBERNETES,
        "the pods share one data volume and keep no privacy ledger",
        f"{_SIMULATE}, or let each data owner run comlad-device --ledger",
        _NOT_YET,
    ),
    Conflict(
        _AUDIT,
        _OWN_DATA,
        "the server cannot recompute an update without the data",
        "remove [audit] and use a robust aggregator",
    ),
    Conflict(
        _REDRAW,
        _AUDIT,
        "every device would attack in some round, so audits would exclude them all",
        "set devices.redraw = false; for occasional attacks, use attack.schedule",
    ),
    Conflict(
        _GPU,
        _AUDIT,
        "its floating-point rounding could make honest devices fail an audit",
        'set problem.device = "cpu"',
    ),
    Conflict(
        _ALL_CORES,
        _AUDIT,
        "floating-point rounding would depend on the number of cores",
        "set problem.all_cores = false",
    ),
    Conflict(_SHARED, _OWN_DATA, "a device has only its own data", "remove [coding]"),
    Conflict(
        _GRADIENT_METRICS,
        _OWN_DATA,
        "the server has no training data",
        "set evaluation.gradients = false",
    ),
    Conflict(
        _HONEST_SPLIT,
        _SHARED,
        "Byzantine devices would also compute honest subsets",
        'set problem.split_among = "all"',
    ),
    Conflict(
        _HONEST_SPLIT,
        _REDRAW,
        "the set of honest devices changes every round",
        'set problem.split_among = "all"',
    ),
    Conflict(
        _WEIGHTS,
        _UNSHARED,
        "a weight belongs to a device that keeps one subset",
        'set problem.weights = "scaled"',
        _NOT_YET,
        requires=True,
    ),
    Conflict(_SAMPLES, _WEIGHTS, "it limits the devices' weights", _USE_WEIGHTS, requires=True),
    Conflict(_CAP, _WEIGHTS, "it limits the devices' weights", _USE_WEIGHTS, requires=True),
    Conflict(
        _PER_ROUND, _DRACO, "decoding needs all devices", "remove devices.per_round", _NOT_YET
    ),
    Conflict(
        _PER_ROUND,
        _TRUSTED,
        "the trusted device must participate in every round",
        "remove devices.per_round",
    ),
    Conflict(
        _PER_ROUND,
        _MARINA,
        "each update builds on the previous round, so every device must participate",
        "remove devices.per_round",
    ),
    Conflict(
        _PER_ROUND,
        _OMNISCIENT_ON_STATE,
        "the attacker must simulate every honest device in every round",
        "remove devices.per_round",
        _NOT_YET,
    ),
    Conflict(
        _CACHE,
        _INCREMENTS,
        "its messages are increments, which a cached update would apply in every round",
        f'{_WITH_BUDGET}, or use estimator.kind = "ef21"',
    ),
    Conflict(_CACHE, _ROSDHB, "its momenta need every device in every round", _SYNCHRONOUS),
    Conflict(
        _CACHE,
        _COMMON_MASK,
        "updates from different rounds would have different coordinates",
        f"{_WITH_BUDGET}, or let each device choose its own coordinates",
    ),
    Conflict(_CACHE, _DRACO, "decoding needs the gradients of a single model", _SYNCHRONOUS),
    Conflict(_CACHE, _MARINA, "each update builds on the previous round", _SYNCHRONOUS),
    Conflict(
        _CACHE,
        _REDRAW,
        "the cache would collect attacks from more than f devices",
        "set devices.redraw = false",
    ),
    Conflict(
        _CACHE,
        _AUDITED_STATE,
        "an audited device must upload that state, so rounds would wait for stragglers and ban "
        "devices that are offline",
        f'{_WITH_BUDGET}, or use estimator.kind = "plain" without a local optimizer',
        _NOT_YET,
    ),
    Conflict(
        _TOLERATED_WEIGHT,
        _PER_ROUND,
        "that fraction could be a majority within one round",
        "set devices.tolerate = 1 or another number of devices",
    ),
    Conflict(
        _OPTIMIZER, _DRACO, f"{_IDENTICAL}, but their optimizer states differ", "remove [local]"
    ),
    Conflict(_BUDGET, _DRACO, f"{_IDENTICAL}, but their speeds differ", "remove local.budget_s"),
    Conflict(
        _STATEFUL, _DRACO, "decoding needs the gradients of a single round", "remove [estimator]"
    ),
    Conflict(
        _RANDOM,
        _DRACO,
        _IDENTICAL,
        'remove [compressor], or use random-sparsification with index = "common"',
    ),
    Conflict(_VARIANCE_REDUCED, _OPTIMIZER, _TWO_MODELS, "remove [local]"),
    Conflict(_VARIANCE_REDUCED, _LOCAL_STEPS, _TWO_MODELS, "set local.steps = 1"),
    Conflict(
        _OWN_MODEL,
        _MODEL_CHANGES,
        "without one, an update is a gradient instead of a model difference",
        'set estimator.into = "update"',
        requires=True,
    ),
    Conflict(
        _ON_MESSAGES,
        _REPLICATED,
        "the attacker's state would no longer match the server's copy",
        'set attack.replaces = "update"',
    ),
    Conflict(
        _SEEDED,
        _OMNISCIENT_ON_MESSAGES,
        "the attacker does not know the honest devices' masks",
        'set compressor.index = "common"',
        _NOT_YET,
    ),
    Conflict(
        _REDRAW,
        _COMMAND,
        "an external attacker is Byzantine in every round",
        "set devices.redraw = false",
    ),
    Conflict(
        _COMMAND,
        _INPROCESS,
        "an external attacker needs a server to connect to",
        "use --engine processes",
    ),
    Conflict(_COMMAND, _KUBERNETES, "the pods only run comlad-byzantine", _USE_KIND, _NOT_YET),
)
