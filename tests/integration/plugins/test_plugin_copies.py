"""Only the real round calls a live plug-in. Its history reaches no simulation, device or run."""

from dataclasses import InitVar, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import run_comlad, summary_in, write_experiment_file
from support.loopback import run_on_loopback
from support.parity import run_simulated
from support.samples import tables

import comlad
from comlad.errors import ConfigError, RoundError
from comlad.experiment.toml_tables import read_experiment
from comlad.plugins.copies import PrivateCopy, fresh_copy, temporary_copy
from comlad_server.monitoring.advice.before import before_run
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

# Each class with hidden state computes the same as a class with declared state, or a built-in one.
PLUGINS = """
import threading
from dataclasses import dataclass, field

import numpy as np

from comlad.algorithms.aggregation import Aggregation, AggregatorCapabilities, Context
from comlad.algorithms.attacks import AttackCapabilities
from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import Plain

def clipped(vectors, center):
    offsets = vectors - center
    norms = np.linalg.norm(offsets, axis=1, keepdims=True)
    return center + (offsets / np.maximum(norms, 1)).mean(axis=0)

class Rule:
    def shortfall(self, n, f):
        return None

@dataclass(frozen=True)
class Declared(Rule):
    capabilities = AggregatorCapabilities(uses_previous=True)

    def __call__(self, vectors, context):
        return clipped(vectors, 0 if context.previous is None else context.previous)

@dataclass(frozen=True)
class InObject(Rule):
    unused: float = 1.0  # an annotation must not prevent the reuse

    def __post_init__(self):
        object.__setattr__(self, "memory", {"lock": threading.Lock(), "center": 0})

    def __call__(self, vectors, context):
        self.memory["center"] = clipped(vectors, self.memory["center"])
        return self.memory["center"]

@dataclass(frozen=True, slots=True)
class InField(Rule):
    memory: dict = field(default_factory=dict)

    def __call__(self, vectors, context):
        self.memory["center"] = clipped(vectors, self.memory.get("center", 0))
        return self.memory["center"]

@dataclass
class InPrivateField(Rule):
    center: np.ndarray = field(default_factory=lambda: np.zeros(15), init=False)

    def __call__(self, vectors, context):
        self.center[:] = clipped(vectors, self.center)
        return self.center.copy()

@dataclass(frozen=True)
class InClass(Rule):
    center = 0

    def __call__(self, vectors, context):
        type(self).center = clipped(vectors, self.center)
        return self.center

last_center = 0

def advance(vectors):
    global last_center
    last_center = clipped(vectors, last_center)
    return last_center

@dataclass(frozen=True)
class InModule(Rule):
    def __call__(self, vectors, context):
        return advance(vectors)

@dataclass(frozen=True)
class InArgument(Rule):
    def __call__(self, vectors, context, centers=[0]):
        centers.append(clipped(vectors, centers[-1]))
        return centers[-1]

def tracker(center):
    def track(vectors):
        nonlocal center
        center = clipped(vectors, center)
        return center
    return track

track = tracker(0)

@dataclass(frozen=True)
class InClosure(Rule):
    def __call__(self, vectors, context):
        return track(vectors)

def remember(vectors):
    remember.center = clipped(vectors, getattr(remember, "center", 0))
    return remember.center

@dataclass(frozen=True)
class InFunction(Rule):
    def __call__(self, vectors, context):
        return remember(vectors)

SCALES = {"mean": 1.0}

@dataclass(frozen=True)
class Searching:
    aggregator: Aggregation
    capabilities = AttackCapabilities(uses_honest_vectors=True)

    def __call__(self, view):
        def damage(vector):
            rows = np.vstack([view.honest_vectors, vector])
            return np.linalg.norm(self.aggregator(rows, Context(1, view.rng)) - view.honest)
        return max((factor * view.honest for factor in (-1, -10, 10, 100)), key=damage)

@dataclass
class Escalating:
    def __post_init__(self):
        self.calls = 0

    def __call__(self, view):
        self.calls += 1
        return -self.calls * view.honest

@dataclass(frozen=True)
class DeclaredEscalating:
    def __call__(self, view):
        return -self.next_state(view)["calls"] * view.honest

    def next_state(self, view):
        return {"calls": view.state.get("calls", np.zeros(1)) + 1}

@dataclass(frozen=True)
class Colluding:
    capabilities = AttackCapabilities(uses_honest_vectors=True)

    def __call__(self, view):
        return view.honest_vectors.cached(self, lambda: view.rng.normal(size=view.honest.shape))

@dataclass(frozen=True)
class ColludingWithTable(Colluding):
    def __call__(self, view):
        return SCALES["mean"] * super().__call__(view)

@dataclass(frozen=True)
class Probing:
    def __call__(self, view):
        view.compress(100 * view.honest)
        view.compressor.compress(100 * view.honest, None)
        return view.honest

@dataclass(frozen=True)
class Half:
    def check(self, dimension):
        pass

    def max_bytes(self, dimension):
        return 2 * dimension

    def compress(self, vector, draws):
        return self.read(vector.astype("<f2").tobytes(), b"", len(vector), None)

    def read(self, values, indices, dimension, mask):
        return Payload(np.frombuffer(values, "<f2").astype(np.float64), values)

@dataclass(frozen=True)
class Feedback(Half):
    memory: dict = field(default_factory=dict, init=False)

    def compress(self, vector, draws):
        corrected = vector + self.memory.get("error", 0)
        payload = Half.compress(self, corrected, draws)
        self.memory["error"] = corrected - payload.values
        return payload

@dataclass(frozen=True)
class Summing(Plain):
    seen: list = field(default_factory=list, init=False)

    def update(self, local, state):
        self.seen.append(local.gradient)
        return sum(self.seen), state

@dataclass(frozen=True)
class Stalling(Summing):
    def start_model(self, model, state):
        return np.full_like(model, np.nan) if self.seen else model

@dataclass(frozen=True)
class Decaying:
    steps: list = field(default_factory=list, init=False)

    def __call__(self, model, aggregate, round, state):
        self.steps.append(round)
        return model - aggregate / len(self.steps), state

@dataclass(frozen=True)
class DeclaredDecaying:
    def __call__(self, model, aggregate, round, state):
        count = state.get("count", np.zeros(1)) + 1
        return model - aggregate / count, {"count": count}

@dataclass(frozen=True)
class Validating(Rule):
    capabilities = AggregatorCapabilities(uses_validation=True)

    def __call__(self, vectors, context):
        for vector in vectors:
            context.validation_loss(vector)
        return np.median(vectors, axis=0)
"""
IRIS = {"kind": "softmax-regression", "data": "iris"}


@pytest.fixture(autouse=True)
def _with_plugins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "remembering.py").write_text(PLUGINS)
    monkeypatch.chdir(tmp_path)


def plugin(name: str) -> dict[str, Any]:
    return {"kind": f"remembering.py:{name}"}


def experiment(**changes: Any) -> dict[str, Any]:
    defaults = {
        "rounds": 3,
        "devices": {"count": 5, "byzantine": 2},
        "problem": IRIS,
        "coding": None,
        "compressor": None,
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": 0.1},
    }
    return tables(**defaults | changes)


def prepared(**changes: Any) -> PreparedRun:
    return prepare(read_experiment(experiment(**changes), Path.cwd()))


def simulated(**changes: Any) -> dict[str, Any]:
    return run_simulated(prepared(**changes), Path("simulated"))


BUILT_IN_SEARCH = {"kind": "opt-ipm", "evaluations": 3}


@pytest.mark.parametrize(
    ("name", "attack"),
    [
        ("InObject", BUILT_IN_SEARCH),
        ("InObject", plugin("Searching")),
        ("InField", BUILT_IN_SEARCH),
        ("InPrivateField", plugin("Searching")),
        ("InClass", BUILT_IN_SEARCH),
        ("InModule", BUILT_IN_SEARCH),
        ("InModule", plugin("Searching")),
        ("InArgument", BUILT_IN_SEARCH),
        ("InClosure", plugin("Searching")),
        ("InFunction", BUILT_IN_SEARCH),
    ],
)
def test_neither_a_search_nor_an_earlier_run_changes_an_aggregators_history(
    name: str, attack: dict[str, Any]
) -> None:
    declared = simulated(aggregator=plugin("Declared"), attack=attack)
    run = prepared(aggregator=plugin(name), attack=attack)

    summaries = [run_simulated(run, Path("out")) for _ in range(2)]

    for summary in summaries:
        assert summary["model_sha256"] == declared["model_sha256"]


def test_start_up_trials_leave_no_history() -> None:
    # The warning about sparse updates tries the aggregator on test vectors.
    sparse = {"kind": "random-sparsification", "keep": 2}
    run = prepared(aggregator=plugin("InField"), compressor=sparse)
    before_run(run)

    hidden = run_simulated(run, Path("out"))

    declared = simulated(aggregator=plugin("Declared"), compressor=sparse)
    assert hidden["model_sha256"] == declared["model_sha256"]


@pytest.mark.parametrize(
    ("hidden", "declared"),
    [
        ({"attack": plugin("Escalating")}, {"attack": plugin("DeclaredEscalating")}),
        (
            {"compressor": plugin("Feedback"), "attack": plugin("Probing")},
            {
                "compressor": plugin("Half"),
                "attack": plugin("Probing"),
                "estimator": {"kind": "ef14"},
            },
        ),
    ],
)
def test_each_device_has_its_own_history(hidden: dict[str, Any], declared: dict[str, Any]) -> None:
    summary = simulated(**hidden)

    assert summary["model_sha256"] == simulated(**declared)["model_sha256"]


def test_copies_of_an_attack_share_a_cached_result() -> None:
    # Each attacker has its own copy of the class.
    with_table = simulated(attack=plugin("ColludingWithTable"))

    assert with_table["model_sha256"] == simulated(attack=plugin("Colluding"))["model_sha256"]


def test_local_training_starts_from_the_devices_own_estimator() -> None:
    local = {"steps": 2, "optimizer": {"kind": "sgd", "learning_rate": 0.1}}

    # After its first update, the estimator starts from NaN, so the server rejects all replies.
    with pytest.raises(RoundError, match="round 1"):
        comlad.run(experiment(estimator=plugin("Stalling"), local=local), progress=False)


def test_previews_for_the_validation_loss_do_not_advance_the_optimizer() -> None:
    features = np.random.default_rng(0).normal(size=(2, 70, 4))
    for name, rows in zip(["data", "samples"], features, strict=True):
        np.savez(f"{name}.npz", features=rows, labels=np.arange(70) % 3)
    problem = IRIS | {"data": "data.npz", "validation": "samples.npz"}

    hidden, declared = (
        simulated(problem=problem, aggregator=plugin("Validating"), step=plugin(name))
        for name in ("Decaying", "DeclaredDecaying")
    )

    assert hidden["model_sha256"] == declared["model_sha256"]


@pytest.mark.parametrize(
    "changes",
    [{"compressor": plugin("Feedback")}, {"estimator": plugin("Summing")}],
    ids=["compressor", "estimator"],
)
@pytest.mark.parametrize("replaces", ["update", "message"])
def test_an_omniscient_attacker_does_the_same_in_both_engines(
    changes: dict[str, Any], replaces: str, tmp_path: Path
) -> None:
    attack = {"kind": "opt-alie", "evaluations": 3, "replaces": replaces}
    run = prepared(attack=attack, **changes)

    networked = run_on_loopback(run, tmp_path / "networked", per_process=2)

    assert networked["model_sha256"] == run_simulated(run, Path("out"))["model_sha256"]


@pytest.mark.parametrize(
    "changes", [{"compressor": plugin("Feedback")}, {"estimator": plugin("Summing")}]
)
def test_audits_refuse_a_history_that_they_cannot_recompute(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="keeps a history that the server cannot see"):
        simulated(audit={"per_round": 2}, **changes)


@pytest.mark.long
def test_separate_processes_give_the_same_model(tmp_path: Path) -> None:
    changes = {
        "devices": {"count": 3, "byzantine": 1},
        "aggregator": plugin("InModule"),
        "compressor": plugin("Feedback"),
        "attack": {"kind": "opt-ipm"},
    }
    file = write_experiment_file(tmp_path, experiment(**changes))

    run_comlad("run", file, "--out", tmp_path / "out")

    assert summary_in(tmp_path / "out")["model_sha256"] == simulated(**changes)["model_sha256"]


@dataclass
class Counting:
    """An aggregator that only this process knows, as in a notebook."""

    def __post_init__(self) -> None:
        self.calls = 0

    def shortfall(self, n: int, f: int) -> None:
        return None

    def __call__(self, vectors: Any, context: Any) -> Any:
        self.calls += 1
        return np.median(vectors, axis=0) / self.calls


def test_the_python_api_never_calls_the_users_object() -> None:
    aggregator = Counting()
    settings = experiment(aggregator=aggregator, attack=BUILT_IN_SEARCH)

    first, second = (comlad.run(settings, progress=False) for _ in range(2))
    comlad.attack(np.eye(4), "opt-ipm", f=1, aggregator=aggregator)

    assert np.array_equal(first.model, second.model)
    assert aggregator.calls == 0


def test_refuses_an_object_that_cannot_be_copied() -> None:
    @dataclass
    class NeedsArgument:
        handle: InitVar[int]

    with pytest.raises(ConfigError, match="NeedsArgument cannot be copied"):
        fresh_copy(NeedsArgument(1))


def template_of(name: str) -> Any:
    return read_experiment(experiment(aggregator=plugin(name)), Path.cwd()).aggregator.rule


@pytest.mark.parametrize(("name", "is_reused"), [("InObject", True), ("InModule", False)])
class TestExecutesAFileAgainOnlyIfItsVariablesHaveChanged:
    def test_for_a_temporary_copy(self, name: str, is_reused: bool) -> None:
        template = template_of(name)
        with temporary_copy(template) as first:
            expected = first(10 * np.eye(3), None)

        with temporary_copy(template) as second:
            assert np.array_equal(second(10 * np.eye(3), None), expected)
            assert (type(second) is type(first)) == is_reused

    def test_for_a_simulation(self, name: str, is_reused: bool) -> None:
        copy = PrivateCopy(template_of(name))
        first = copy.unused()
        expected = first(10 * np.eye(3), None)

        second = copy.unused()

        assert np.array_equal(second(10 * np.eye(3), None), expected)
        assert (type(second) is type(first)) == is_reused


def test_temporary_and_live_copies_never_share_a_class() -> None:
    template = template_of("Declared")

    with temporary_copy(template) as first, temporary_copy(template) as second:
        classes = {type(template), type(first), type(second)}
    classes.add(type(PrivateCopy(template).component))

    assert len(classes) == 4


def template_with(definitions: str, result: str, field: str = "") -> Any:
    """An aggregator that returns the expression `result`, in a file with these definitions."""
    Path("own.py").write_text(f"""
import enum, itertools, threading
from dataclasses import dataclass
{definitions}

@dataclass(frozen=True)
class Own:
    {field}

    def shortfall(self, n, f):
        return None

    def __call__(self, vectors, context):
        return {result}
""")
    settings = experiment(aggregator={"kind": "./own.py:Own"})
    return read_experiment(settings, Path.cwd()).aggregator.rule


@pytest.mark.parametrize(
    ("definitions", "result"),
    [
        ("NUMBERS = (number for number in itertools.count())", "next(NUMBERS)"),
        ("LOCAL = threading.local()", "vars(LOCAL).setdefault('first', vectors)"),
        ("CALLS = itertools.count()\nRULES = {'count': lambda: next(CALLS)}", "RULES['count']()"),
    ],
    ids=["generator", "thread-local", "function-in-a-dict"],
)
def test_state_that_no_checksum_shows_does_not_reach_the_next_copy(
    definitions: str, result: str
) -> None:
    template = template_with(definitions, result)
    with temporary_copy(template) as first:
        first(1, None)

    with temporary_copy(template) as second:
        assert second(0, None) == 0  # each variant returns 1 if it remembers the first call


def test_a_parameter_has_the_class_that_the_copys_own_code_sees() -> None:
    definitions = "@dataclass(frozen=True)\nclass Limit:\n    size: float = 1.0"
    template = template_with(definitions, "self.limit == Limit()", field="limit: Limit = Limit()")

    assert fresh_copy(template)(None, None)


def test_an_enum_parameter_is_the_member_that_the_copys_own_code_sees() -> None:
    definitions = "class Mode(enum.StrEnum):\n    FAST = 'fast'"
    template = template_with(definitions, "self.mode is Mode.FAST", field="mode: Mode = Mode.FAST")

    assert fresh_copy(template)(None, None)


def test_code_that_can_run_only_once_belongs_in_an_imported_module() -> None:
    only_once = "import os\nos.mkdir({!r})"
    with pytest.raises(ConfigError, match="only once to a module that this file imports"):
        fresh_copy(template_with(only_once.format("first"), "1"))

    Path("own_setup.py").write_text(only_once.format("second"))
    assert fresh_copy(template_with("import own_setup", "1"))(None, None) == 1
