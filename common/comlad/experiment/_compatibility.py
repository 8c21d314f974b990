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
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS, Ef14, Estimator, RoSdhb, keeps_own_model
from comlad.method import Local, StateLayout
from comlad.privacy import PRIVATE_ESTIMATORS, PRIVATE_PROBLEMS, Privacy
from comlad.problems import PROBLEMS, External, Problem
from comlad.rounds import AttackTarget, Devices, default_target
from comlad.runs import Evaluation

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
    evaluation: Evaluation = Evaluation()
    attack_target: AttackTarget | None = None
    runner: Runner | None = None
    has_buffers: bool = False  # known only once the model has been built


class Condition(NamedTuple):
    """A property of a run: its name in messages, and its test.

    `setting` is the key of the error if the feature comes first in a conflict. It is needed only if
    the name does not start with "[table] key".
    """

    name: str
    applies: Callable[[Setup], object]
    setting: str = ""

    @property
    def key(self) -> str:
        return self.setting or ".".join(word.strip("[]") for word in self.name.split()[:2])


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
        if bool(row.b.applies(setup)) != (row.kind == "required") and row.a.applies(setup):
            raise ConfigError(str(row), key=row.a.key, code="conflict")


def _targets_messages(setup: Setup) -> bool:
    target = setup.attack_target or default_target(setup.estimator)
    return setup.attack is not None and target == "message"


_AUDIT = Condition("[audit]", lambda s: s.audited)
_PATIENCE = Condition("[evaluation] patience", lambda s: s.evaluation.patience)
_PRIVACY = Condition("[privacy]", lambda s: s.privacy)
_PROTECTED = Condition(
    '[privacy] mode = "protected"', lambda s: s.privacy and s.privacy.is_protected
)
_PRIVATE_DATA = Condition(
    "[privacy] for the devices' own data",
    lambda s: s.privacy and s.privacy.mode != "simulated" and is_on_devices(s.problem),
    "privacy.mode",
)
_OWN_DATA = Condition('[problem] data = "devices"', lambda s: is_on_devices(s.problem))
_GPU = Condition("a GPU", lambda s: getattr(s.problem, "device", "cpu") != "cpu", "problem.device")
_ALL_CORES = Condition("[problem] all_cores", lambda s: getattr(s.problem, "all_cores", False))
_BUFFERS = Condition(
    "a model with BatchNorm statistics or other trained buffers",
    lambda s: s.has_buffers,
    "problem.model",
)
_HONEST_SPLIT = Condition(
    '[problem] split_among = "honest"',
    lambda s: getattr(s.problem, "split_among", None) == "honest",
)
_WEIGHTS = Condition('[problem] weights = "samples"', lambda s: weights_by_samples(s.problem))
# Privacy uses allowlists, so a new component is refused until it has been reviewed. A custom
# problem is checked later, once its objective exists.
_UNCLIPPED = Condition(
    "a problem without per-sample gradient clipping",
    lambda s: PROBLEMS.kind_of(s.problem) in PROBLEMS.builtin.keys() - PRIVATE_PROBLEMS,
    "problem.kind",
)
_UNREVIEWED = Condition(
    "a variance-reduced or custom estimator",
    lambda s: ESTIMATORS.kind_of(s.estimator) not in PRIVATE_ESTIMATORS,
    "estimator.kind",
)
_SHARED = Condition(
    "[coding] with redundant or redrawn tasks", lambda s: s.coding != Cyclic(1, "fixed"), "coding"
)
_UNSHARED = Condition("coding.load = 1 and fixed tasks", lambda s: not _SHARED.applies(s), "coding")
_DRACO = Condition("DRACO", lambda s: isinstance(s.coding, DecodableCoding))
_MINIBATCHES = Condition("[sampling] batch_size", lambda s: s.batch_size)
_LOCAL_STEPS = Condition("[local] steps > 1", lambda s: s.local.steps > 1)
_BUDGET = Condition("[local] budget_s", lambda s: s.local.budget_s)
_OPTIMIZER = Condition("[local] optimizer", lambda s: s.local.optimizer)
_OWN_MODEL = Condition('[estimator] into = "model"', lambda s: keeps_own_model(s.estimator))
_REPLICATED = Condition(
    "an estimator whose state the server mirrors", lambda s: s.estimator.replicated
)
_ON_MESSAGES = Condition('[attack] replaces = "message"', _targets_messages)
_STATEFUL = Condition(
    "a stateful estimator", lambda s: any(s.estimator.state_size), "estimator.kind"
)
_VARIANCE_REDUCED = Condition(
    "a variance-reduced estimator",
    lambda s: s.estimator.uses_last_model or s.estimator.full_round_probability,
    "estimator.kind",
)
_MARINA = Condition(
    "byz-vr-marina",
    lambda s: s.estimator.uses_previous or s.estimator.sends_uncompressed(True, False),
)
_RANDOM = Condition(
    "a compressor with per-device randomness",
    lambda s: preserved_structure(s.compressor) == "nothing",
    "compressor",
)
_SEEDED = Condition('[compressor] index = "seeded"', lambda s: mask_scope(s.compressor) == "device")
_TRUSTED = Condition(
    "an aggregator with a trusted device",
    lambda s: s.aggregator and isinstance(s.aggregator.rule, UsesTrustedDevice),
)
_COMMAND = Condition("[attack] command", lambda s: hasattr(s.attack, "command"))
_OMNISCIENT = Condition(
    "an omniscient attack", lambda s: getattr(s.attack, "uses_honest_vectors", False), "attack.kind"
)
_OMNISCIENT_ON_STATE = Condition(
    "an omniscient attack on stateful devices",
    lambda s: _OMNISCIENT.applies(s) and StateLayout(s.estimator, s.local.optimizer).on_devices,
)
_OMNISCIENT_ON_MESSAGES = Condition(
    "an omniscient attack on compressed messages",
    lambda s: _OMNISCIENT.applies(s) and _targets_messages(s),
)
_REDRAW = Condition("[devices] redraw", lambda s: s.devices.redraw)
_PER_ROUND = Condition("[devices] per_round", lambda s: s.devices.per_round)
_CACHE = Condition("[devices] max_staleness", lambda s: s.devices.max_staleness)
_AUDITED_STATE = Condition(
    "[audit] with private device state, such as a momentum",
    lambda s: s.audited and needs_commitments(StateLayout(s.estimator, s.local.optimizer)),
)
_INCREMENTS = Condition("ef14", lambda s: isinstance(s.estimator, Ef14))
_ROSDHB = Condition("rosdhb", lambda s: isinstance(s.estimator, RoSdhb))
_COMMON_MASK = Condition(
    "a mask that all devices share", lambda s: mask_scope(s.compressor) == "round"
)
_SAMPLES = Condition("[devices] samples", lambda s: s.devices.samples)
_CAP = Condition("[devices] cap", lambda s: s.devices.cap)
_TOLERATED_WEIGHT = Condition(
    "[devices] tolerate as a fraction of the samples",
    lambda s: isinstance(s.devices.tolerate, float) and weights_by_samples(s.problem),
)
_GRADIENT_METRICS = Condition("[evaluation] gradients", lambda s: s.evaluation.gradients)
_SCRIPTS = Condition('[problem] kind = "external"', lambda s: isinstance(s.problem, External))
_SCRIPT_COMMAND = Condition("[devices] command", lambda s: s.devices.command)
_LOCAL = Condition("[local]", lambda s: s.local != Local())
_MODEL_CHANGES = Condition(
    "[local] optimizer or a training script", lambda s: _OPTIMIZER.applies(s) or _SCRIPTS.applies(s)
)
_ON_DATA = Condition(
    "an attack on the data or its gradients",
    lambda s: isinstance(s.attack, PoisonsData) or getattr(s.attack, "uses_gradients", False),
    "attack.kind",
)
_SCRIPT_PROCESSES = Condition(
    "training scripts in separate device processes",
    lambda s: _SCRIPTS.applies(s) and s.runner in ("processes", "kubernetes"),
)
_UNKNOWN_WEIGHTS = Condition(
    "training scripts in asynchronous rounds",
    lambda s: _SCRIPTS.applies(s) and s.devices.max_staleness and not s.devices.samples,
)
_INPROCESS = Condition("the in-process engine", lambda s: s.runner == "inprocess")
_KUBERNETES = Condition("comlad kubernetes", lambda s: s.runner == "kubernetes")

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
_ESTIMATORS = ", ".join(PRIVATE_ESTIMATORS)
_PROBLEMS = ", ".join(PRIVATE_PROBLEMS)

# Each pair of features has a text of the form "REASON; FIX".
_IMPOSSIBLE = {
    (_SHARED, _SCRIPTS): "a script has only its own data; remove [coding]",
    (_AUDIT, _SCRIPTS): "the server cannot recompute a script's update; "
    "remove [audit] and use a robust aggregator",
    (_PRIVACY, _SCRIPTS): "comlad cannot bound the influence of a record on a script's update; "
    "remove [privacy] and use Opacus in the script",
    (_LOCAL, _SCRIPTS): f"{_OWN_LOOP}; remove [local]",
    (_MINIBATCHES, _SCRIPTS): f"{_OWN_LOOP}; remove sampling.batch_size",
    (_VARIANCE_REDUCED, _SCRIPTS): f"{_TWO_MODELS}; remove [estimator]",
    (_GRADIENT_METRICS, _SCRIPTS): f"{_OWN_LOOP}; set evaluation.gradients = false",
    (_ON_DATA, _SCRIPTS): f"only the script can access its data; {_USE_KIND}",
    (_OMNISCIENT, _SCRIPT_PROCESSES): "the attack needs the honest updates, which only the other "
    "devices' scripts can compute; "
    "use comlad run --engine inprocess, or an attack such as sign-flip",
    (_TOLERATED_WEIGHT, _UNKNOWN_WEIGHTS): "the total number of samples is unknown until the "
    "slowest script has replied; "
    "set devices.tolerate = 1 or another number of devices, or set devices.samples",
    (_AUDIT, _PRIVACY): "the server cannot recompute secret noise; remove [audit]",
    (_PATIENCE, _AUDIT): "an attacker could end the run before an audit catches it; "
    "remove evaluation.patience",
    (_SHARED, _PRIVACY): "a record would contribute to several updates; remove [coding]",
    (_BUFFERS, _PRIVACY): f"the buffers would reveal the data without noise; {_GROUP_NORM}",
    (_OMNISCIENT, _PROTECTED): f"the attacker cannot recompute secret noise; {_SIMULATE}",
    (_REDRAW, _PROTECTED): "every device would run comlad-byzantine, which adds no secret noise; "
    "set devices.redraw = false",
    (_AUDIT, _OWN_DATA): "the server cannot recompute an update without the data; "
    "remove [audit] and use a robust aggregator",
    (_REDRAW, _AUDIT): "every device would attack in some round, so audits would exclude them all; "
    "set devices.redraw = false; for occasional attacks, use attack.schedule",
    (_GPU, _AUDIT): "its floating-point rounding could make honest devices fail an audit; "
    'set problem.device = "cpu"',
    (_ALL_CORES, _AUDIT): "floating-point rounding would depend on the number of cores; "
    "set problem.all_cores = false",
    (_SHARED, _OWN_DATA): "a device has only its own data; remove [coding]",
    (_GRADIENT_METRICS, _OWN_DATA): "the server has no training data; "
    "set evaluation.gradients = false",
    (_HONEST_SPLIT, _SHARED): "Byzantine devices would also compute honest subsets; "
    'set problem.split_among = "all"',
    (_HONEST_SPLIT, _REDRAW): "the set of honest devices changes every round; "
    'set problem.split_among = "all"',
    (_PER_ROUND, _TRUSTED): "the trusted device must participate in every round; "
    "remove devices.per_round",
    (_PER_ROUND, _MARINA): "each update builds on the previous round, so every device must "
    "participate; remove devices.per_round",
    (_CACHE, _INCREMENTS): "ef14 sends increments, and the server would reapply a cached increment "
    f'in every round; {_WITH_BUDGET}, or use estimator.kind = "ef21"',
    (_CACHE, _ROSDHB): f"rosdhb needs a reply from every device in every round; {_SYNCHRONOUS}",
    (_CACHE, _COMMON_MASK): "updates from different rounds would have different coordinates; "
    f"{_WITH_BUDGET}, or let each device choose its own coordinates",
    (_CACHE, _DRACO): f"decoding needs the gradients of a single model; {_SYNCHRONOUS}",
    (_CACHE, _MARINA): f"each update builds on the previous round; {_SYNCHRONOUS}",
    (_CACHE, _REDRAW): "the cache would collect attacks from more than f devices; "
    "set devices.redraw = false",
    (_TOLERATED_WEIGHT, _PER_ROUND): "that fraction could be a majority within one round; "
    "set devices.tolerate = 1 or another number of devices",
    (_OPTIMIZER, _DRACO): f"{_IDENTICAL}, but their optimizer states differ; remove [local]",
    (_BUDGET, _DRACO): f"{_IDENTICAL}, but their speeds differ; remove local.budget_s",
    (_STATEFUL, _DRACO): "decoding needs the gradients of a single round; remove [estimator]",
    (_RANDOM, _DRACO): f"{_IDENTICAL}; "
    'remove [compressor], or use random-sparsification with index = "common"',
    (_VARIANCE_REDUCED, _OPTIMIZER): f"{_TWO_MODELS}; remove [local]",
    (_VARIANCE_REDUCED, _LOCAL_STEPS): f"{_TWO_MODELS}; set local.steps = 1",
    (_ON_MESSAGES, _REPLICATED): "the attacker's state would no longer match the server's copy; "
    'set attack.replaces = "update"',
    (_REDRAW, _COMMAND): "an external attacker is Byzantine in every round; "
    "set devices.redraw = false",
    (_COMMAND, _INPROCESS): "an external attacker needs a server to connect to; "
    "use --engine processes",
}
_NOT_IMPLEMENTED = {
    (_OPTIMIZER, _PRIVACY): f"{_ONE_GRADIENT}; remove [local]",
    (_LOCAL_STEPS, _PRIVACY): f"{_ONE_GRADIENT}; set local.steps = 1",
    (_MINIBATCHES, _PRIVACY): "privacy accounting assumes full batches, because the server knows "
    "which samples are drawn; remove sampling.batch_size",
    (_UNREVIEWED, _PRIVACY): f"{_ONE_GRADIENT}; "
    f'set estimator.kind = "plain" (supported: {_ESTIMATORS})',
    (_UNCLIPPED, _PRIVACY): "the influence of a record would be unbounded; "
    f'set problem.kind = "softmax-regression" (supported: {_PROBLEMS})',
    (_BUFFERS, _AUDIT): "audits do not recompute buffers; "
    f'{_GROUP_NORM}, or in a vision model set problem.batch_norm = "frozen"',
    (_PRIVATE_DATA, _KUBERNETES): "the pods share one data volume and keep no privacy ledger; "
    f"{_SIMULATE}, or let each data owner run comlad-device --ledger",
    (_PER_ROUND, _DRACO): "decoding needs all devices; remove devices.per_round",
    (_PER_ROUND, _OMNISCIENT_ON_STATE): "the attacker must simulate every honest device in every "
    "round; remove devices.per_round",
    (_CACHE, _AUDITED_STATE): "an audited device must upload that state, so rounds would wait for "
    "stragglers and ban devices that are offline; "
    f'{_WITH_BUDGET}, or use estimator.kind = "plain" without a local optimizer',
    (_SEEDED, _OMNISCIENT_ON_MESSAGES): "the attacker does not know the honest devices' masks; "
    'set compressor.index = "common"',
    (_COMMAND, _KUBERNETES): f"the pods only run comlad-byzantine; {_USE_KIND}",
}
# The first feature cannot run without the second.
_REQUIRED = {
    (_SCRIPT_COMMAND, _SCRIPTS): "built-in problems need no script; remove devices.command",
    (_PROTECTED, _OWN_DATA): f"otherwise the server already has the data; {_SIMULATE}",
    (_WEIGHTS, _UNSHARED): "weights are per device, so each device must keep a single subset; "
    'set problem.weights = "scaled"',
    (_SAMPLES, _WEIGHTS): f"it limits the devices' weights; {_USE_WEIGHTS}",
    (_CAP, _WEIGHTS): f"it limits the devices' weights; {_USE_WEIGHTS}",
    (_OWN_MODEL, _MODEL_CHANGES): "without one, an update is a gradient instead of a model "
    'difference; set estimator.into = "update"',
}

_TABLES = {"impossible": _IMPOSSIBLE, "not implemented": _NOT_IMPLEMENTED, "required": _REQUIRED}
CONFLICTS = tuple(
    Conflict(kind, a, b, *text.split("; ", 1))
    for kind, table in _TABLES.items()
    for (a, b), text in table.items()
)
