import json
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, ClassVar, cast
from unittest.mock import Mock

import numpy as np
import pytest
from support.expected_errors import raises
from support.reply_samples import shared_run
from support.samples import dense, first_plan, payloads_for, small

from comlad.algorithms.attacks import ATTACKS
from comlad.algorithms.estimators import ESTIMATORS
from comlad.errors import ConfigError, MessageError
from comlad.experiment.secrets import secrets_of
from comlad.plugins.files import loaded_function
from comlad.problems import FiniteSumObjective, LinearRegression, Trigger
from comlad.rng import device_key
from comlad.rounds.arithmetic import ArithmeticProbe
from comlad.rounds.device import DeviceGroup, device_messages
from comlad.rounds.roles import Secrets
from comlad.rounds.stages.local_steps import Local
from comlad.rounds.stages.signs import Signs
from comlad.v1 import training_pb2 as pb
from comlad.wire.arrays import decode_dataset, encode_dataset
from comlad.wire.welcome import Welcome, decode_welcome
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.setup.distribution import subsets_for, training_data
from comlad_server.setup.prepared import PreparedRun


def message(prepared: PreparedRun, devices: tuple[int, ...]) -> pb.Welcome:
    data = encode_welcome(prepared, devices, encode_dataset(prepared.data.train).digest())
    return pb.TrainResponse.FromString(data).welcome


@cache
def _serialized_sample() -> bytes:
    return message(shared_run(), (4, 1)).SerializeToString()


def sample(**changes: Any) -> pb.Welcome:
    """The Welcome of `small` for the devices 4 and 1, with some fields replaced."""
    welcome = pb.Welcome.FromString(_serialized_sample())
    for name in changes:
        welcome.ClearField(name)  # type: ignore[arg-type]
    welcome.MergeFrom(pb.Welcome(**changes))
    return welcome


def component(kind: str, **parameters: Any) -> pb.Component:
    return pb.Component(kind=kind, parameters=json.dumps(parameters))


def rejection_of(change: Any, joined: tuple[int, ...] = ()) -> tuple[str, str]:
    welcome = sample()
    change(welcome)
    with pytest.raises(MessageError) as caught:
        decode_welcome(welcome, joined)
    assert len(str(caught.value)) < 500
    return caught.value.code, caught.value.key


def test_must_have_the_version_of_the_device() -> None:
    assert rejection_of(lambda welcome: welcome.ClearField("protocol")) == ("mismatch", "protocol")


def test_must_have_no_unknown_field_at_any_depth() -> None:
    field_99 = b"\x98\x06\x01"

    assert rejection_of(lambda welcome: welcome.MergeFromString(field_99)) == ("mismatch", "")
    assert rejection_of(lambda sent: sent.coding.MergeFromString(field_99)) == ("mismatch", "")


@pytest.mark.parametrize("changes", [{"estimator": component("momentum")}, {"overlap": True}])
def test_must_not_audit_stateful_devices(changes: dict[str, Any]) -> None:
    decode_welcome(sample(**changes))
    with raises("mismatch", "Welcome.audited", MessageError):
        decode_welcome(sample(audited=True, **changes))  # as a server of version 0.5.0 may send


def test_has_its_optional_fields() -> None:
    fields: dict[str, Any] = {
        "audited": True,
        "evaluation_every": 7,
        "downlink_bits": 4,
        "initial_key": b"i" * 16,
        "permutation": bytes([4, 0, 1, 2, 3]),
        "round_robin_key": b"r" * 12,
        "run_id": "0f" * 16,
        "digest_subsets": (4, 0),
        "index_bytes": 9,
        "index_sha256": b"index",
        "token": b"secret",
    }

    welcome = decode_welcome(
        sample(**fields, script_settings='{"a": 1}'), signs=pb.Signs(votes=True)
    )

    assert {name: getattr(welcome, name) for name in fields} == fields
    assert welcome.script_settings.to_table() == {"a": 1}
    assert welcome.signs == Signs(votes=True, vote_step=0)
    assert "secret" not in repr(welcome)
    assert decode_welcome(sample(evaluation_every=0)).evaluation_every == 1


@pytest.mark.parametrize(
    ("field", "value", "code", "key"),
    [
        ("digest_subsets", [0, 5], "invalid-value", "Welcome.digest_subsets"),
        ("digest_subsets", [1, 1], "invalid-value", "Welcome.digest_subsets"),
        ("initial_key", b"1", "wrong-size", "Welcome.initial_key"),
        ("round_robin_key", b"1", "wrong-size", "Welcome.round_robin_key"),
        ("permutation", bytes(5), "invalid-value", "Welcome.permutation"),
        ("downlink_bits", 3, "invalid-value", "downlink"),
        ("script_settings", "{", "invalid-value", "script settings"),
    ],
)
def test_rejects_a_malformed_field(field: str, value: Any, code: Any, key: str) -> None:
    with raises(code, key, MessageError):
        decode_welcome(sample(**{field: value}))


@pytest.mark.parametrize("vote_step", [-1e-9, np.inf, np.nan])
def test_rejects_an_impossible_vote_step(vote_step: float) -> None:
    with raises("invalid-value", "Signs.vote_step", MessageError):
        decode_welcome(sample(), signs=pb.Signs(vote_step=vote_step))


def test_only_some_settings_may_change_during_a_run() -> None:
    first = decode_welcome(sample())
    changed = sample(rounds=9, evaluation_every=4, run_name="new", script_settings='{"a": 1}')

    second = decode_welcome(changed, signs=pb.Signs(votes=True))

    assert second.training_settings() == first.training_settings()
    assert replace(first, batch=2).training_settings() != first.training_settings()


def test_refuses_settings_that_conflict_with_an_attack() -> None:
    welcome = decode_welcome(sample(problem=component("script"), coding=component("cyclic")))

    welcome.check_compatibility(ATTACKS.read({"kind": "sign-flip"}))
    with raises("conflict"):  # only the other processes' scripts can compute the honest updates
        welcome.check_compatibility(ATTACKS.read({"kind": "ipm"}))


def test_fingerprints_the_arithmetic_on_a_subset_of_its_devices() -> None:
    prepared = shared_run("coding.tasks=fixed")
    local = prepared.method.local

    arithmetic = decode_welcome(message(prepared, (3,))).arithmetic(local)

    assert arithmetic.fingerprint == ArithmeticProbe(local).fingerprint(3)
    assert arithmetic.build


class TestABackdoor:
    def table(self, path: Path, slope: int = 1) -> PreparedRun:
        rows = [f"{slope * i / 2},{i % 3},{i % 2}" for i in range(20)]
        path.write_text("\n".join(["a,b,label", *rows]))
        return small(problem={"kind": "logistic-regression", "data": str(path)}, compressor=None)

    def attack(self, column: str = "b") -> Any:
        return ATTACKS.read({"kind": "backdoor", "trigger": {"columns": [column]}})

    def test_needs_the_format_of_the_server_s_data(self, tmp_path: Path) -> None:
        prepared = self.table(tmp_path / "server.csv")
        other = self.table(tmp_path / "other.csv", slope=-1)
        secrets = secrets_of(prepared.experiment)
        other_secrets = replace(secrets, load_objective=lambda: other.objective)
        attackers = sorted(secrets.always_byzantine)
        group = partial(decode_welcome(message(prepared, (*attackers,))).group, prepared.data.train)

        group(self.attack(), secrets)
        with raises("missing", "--experiment"):
            group(self.attack())
        with raises("mismatch", "problem"):
            group(self.attack(), other_secrets)
        with pytest.raises(ConfigError, match="unknown"):
            group(self.attack("unknown"), secrets)

    @pytest.mark.parametrize("encoding", [None, Mock(classes=())])
    def test_compares_the_data_only_if_it_has_classes(self, encoding: Any) -> None:
        prepared = shared_run()
        secrets = Mock(load_objective=lambda: Mock(encoding=encoding))
        trigger = Mock(Trigger, size=Mock(side_effect=ConfigError("the trigger does not fit")))

        with pytest.raises(ConfigError, match="the trigger does not fit"):
            decode_welcome(sample()).group(
                prepared.data.train, Mock(["trigger"], trigger=trigger), secrets
            )


def test_refuses_an_attack_that_needs_more_devices() -> None:
    attack = ATTACKS.read({"kind": "alie", "f": 3})

    with raises("invalid-value", "f"):
        decode_welcome(sample()).group(
            shared_run().data.train, attack, secrets_of(shared_run().experiment)
        )


def test_describes_the_experiment() -> None:
    prepared = shared_run()
    size, sha256 = encode_dataset(prepared.data.train).digest()

    welcome = decode_welcome(message(prepared, (4, 1)), (4, 1))

    experiment = prepared.experiment
    assert welcome == Welcome(
        device_count=5,
        dimension=6,
        rounds=3,
        problem=experiment.problem,
        coding=experiment.coding,
        estimator=experiment.estimator,
        compressor=experiment.compressor,
        dataset_bytes=size,
        dataset_sha256=sha256,
        devices=(4, 1),
        keys=(device_key(1, 4), device_key(1, 1)),
        run_name=experiment.name,
    )


def test_names_parts_from_a_file_without_its_directory(tmp_path: Path) -> None:
    text = "from comlad.algorithms.coding import Cyclic\n\nclass MyCode(Cyclic):\n    pass\n"
    (tmp_path / "my_code.py").write_text(text)
    prepared = small(coding={"kind": f"{tmp_path}/my_code.py:MyCode", "load": 2})

    welcome = message(prepared, (4, 1))

    assert welcome.coding.kind == "my_code.py:MyCode"
    assert str(tmp_path).encode() not in welcome.SerializeToString()
    assert decode_welcome(welcome, code=(tmp_path,)).coding == prepared.experiment.coding
    with pytest.raises(ConfigError, match="--code"):
        decode_welcome(welcome)


PROBLEM = """
from dataclasses import dataclass
from comlad.plugins.files import loaded_function
from comlad.problems import LinearRegression

@dataclass(frozen=True)
class Scaled(LinearRegression):
    SERVER_ONLY = ("data",)
    data: str = ""
    scale: str = ""

    def load(self, subsets, seed):
        return super().load(subsets, loaded_function(self.data)())
"""


def test_names_only_functions_that_devices_need(tmp_path: Path) -> None:
    (tmp_path / "problem.py").write_text(PROBLEM)
    (tmp_path / "scale.py").write_text("def half():\n    return 0.5\n")
    (tmp_path / "server").mkdir()
    (tmp_path / "server" / "data.py").write_text("def seed():\n    return 3\n")
    table = {"kind": "problem.py:Scaled", "data": "server/data.py:seed", "scale": "scale.py:half"}
    table = {key: f"{tmp_path}/{reference}" for key, reference in table.items()}
    prepared = small(problem={**table, "dimension": 6})

    welcome = message(prepared, (4, 1))
    problem: Any = decode_welcome(welcome, code=(tmp_path,)).problem

    assert [file.name for file in welcome.problem.files] == ["problem.py", "scale.py"]
    assert (problem.data, problem.scale) == ("", str(tmp_path / "scale.py:half"))
    assert loaded_function(problem.scale)() == 0.5


@pytest.mark.parametrize(
    ("kind", "keep", "count"), [("top-k", 1.0, 6), ("random-sparsification", 0.4, 2)]
)
def test_states_the_number_of_kept_coordinates(kind: str, keep: float, count: int) -> None:
    prepared = small(compressor=[{"kind": kind, "keep": keep}, {"kind": "scaled-sign"}])

    first, _ = message(prepared, (4,)).compressors

    assert json.loads(first.parameters)["keep"] == count


def test_does_not_contain_the_seed() -> None:
    prepared = small("seed=123456789123456789")

    data = encode_welcome(prepared, [4], encode_dataset(prepared.data.train).digest())

    assert b"123456789123456789" not in data
    assert (123456789123456789).to_bytes(8, "little") not in data
    assert device_key(123456789123456789, 1) not in data


@pytest.mark.parametrize(
    "changes",
    [
        {"problem": {"kind": "linear-regression", "dimension": 6, "heterogeneity": 0.1}},
        {"compressor": {"kind": "stochastic-quantization", "range": [-0.1, 1 / 3]}},
        {"compressor": {"kind": "random-sparsification", "keep": 3, "index": "common"}},
        {"compressor": [{"kind": "top-k", "keep": 3}, {"kind": "qsgd", "levels": 4}]},
    ],
)
def test_leads_to_the_same_messages_as_a_simulation(changes: dict[str, Any]) -> None:
    prepared = small("devices.byzantine=0", **changes)
    devices = (4, 1)
    welcome = decode_welcome(message(prepared, devices), devices)
    encoded = encode_dataset(prepared.data.train)
    plan = first_plan(prepared)

    group = welcome.group(decode_dataset(b"".join(encoded.pieces), encoded.digest().sha256))

    payloads, _ = device_messages(group, plan.assignment_for(devices), {})
    here = payloads_for(prepared, plan)
    assert welcome.compressor == prepared.experiment.compressor
    for device, payload in zip(devices, payloads, strict=True):
        assert payload is not None
        assert payload.value_bytes == here[device].value_bytes
        assert payload.index_bytes == here[device].index_bytes


def test_gives_a_group_with_an_attack() -> None:
    prepared = small("devices.byzantine=[1]")
    honest = small("devices.byzantine=0")
    welcome = decode_welcome(message(prepared, (1,)))
    plan = first_plan(prepared)

    group = welcome.group(
        prepared.data.train,
        cast("Any", prepared.experiment.attack),
        secrets_of(prepared.experiment),
    )

    (payload,), _ = device_messages(group, plan.assignment_for([1]), {})
    truth = payloads_for(honest, plan)[1]
    assert payload is not None
    assert dense(payload).tolist() == (-2 * dense(truth)).tolist()


class TestRejects:
    @pytest.mark.parametrize("joined", [(1, 4), (4,), (4, 1, 0)])
    def test_devices_that_did_not_join(self, joined: tuple[int, ...]) -> None:
        error = rejection_of(lambda _: None, joined)

        assert error == ("mismatch", "Welcome.device_ids")

    @pytest.mark.parametrize("devices", [[], [4, 4], [4, 5]])
    def test_impossible_devices(self, devices: list[int]) -> None:
        def change(welcome: pb.Welcome) -> None:
            welcome.device_ids[:] = devices

        error = rejection_of(change)

        assert error == ("invalid-value", "Welcome.device_ids")

    @pytest.mark.parametrize("devices", [[4], [4, 1, 0]])
    def test_keys_for_a_different_number_of_devices(self, devices: list[int]) -> None:
        def change(welcome: pb.Welcome) -> None:
            welcome.device_ids[:] = devices

        error = rejection_of(change)

        assert error == ("wrong-size", "Welcome.device_keys")

    def test_short_keys(self) -> None:
        def shorten(welcome: pb.Welcome) -> None:
            welcome.device_keys[1] = bytes(15)

        assert rejection_of(shorten) == ("wrong-size", "Welcome.device_keys")

    @pytest.mark.parametrize("part", ["problem", "estimator"])
    def test_an_unknown_part(self, part: str) -> None:
        error = rejection_of(lambda welcome: setattr(getattr(welcome, part), "kind", "newer"))

        assert error == ("unknown-name", f"{part}s")

    @pytest.mark.parametrize(
        ("kind", "settings"),
        [
            ("script", {"initial": "private.safetensors"}),
            ("linear-regression", {"arrays": "private.npz"}),
            ("softmax-regression", {"data": "private.csv"}),
            ("softmax-regression", {"validation": "private.csv"}),
            ("softmax-regression", {"test": "private.csv"}),
        ],
    )
    def test_a_file_that_only_the_server_reads(self, kind: str, settings: dict[str, str]) -> None:
        problem = pb.Component(kind=kind, parameters=json.dumps(settings))

        error = rejection_of(lambda welcome: welcome.problem.CopyFrom(problem))

        assert error == ("unexpected", "problems")

    def test_an_unknown_compressor(self) -> None:
        error = rejection_of(lambda welcome: setattr(welcome.compressors[0], "kind", "newer"))

        assert error == ("unknown-name", "compressors")

    @pytest.mark.parametrize("kinds", [[], ["terngrad", "terngrad"], ["top-k"] * 3])
    def test_compressors_that_cannot_be_combined(self, kinds: list[str]) -> None:
        def change(welcome: pb.Welcome) -> None:
            del welcome.compressors[:]
            for kind in kinds:
                parameters = '{"keep": 2}' if kind == "top-k" else "{}"
                welcome.compressors.add(kind=kind, parameters=parameters)

        assert rejection_of(change)[1] == "compressors"

    @pytest.mark.parametrize(
        ("parameters", "code"),
        [
            ("{", "invalid-value"),
            ("[]", "invalid-value"),
            ('{"load": 0}', "invalid-value"),
            ('{"load": true}', "wrong-type"),
            ('{"lod": 1}', "unknown-name"),
            ("[" * 10**5, "invalid-value"),
            ('{"load": ' + "9" * 5000 + "}", "invalid-value"),
        ],
        ids=lambda value: value[:12],
    )
    def test_invalid_parameters(self, parameters: str, code: str) -> None:
        error = rejection_of(lambda welcome: setattr(welcome.coding, "parameters", parameters))

        assert error == (code, "codings")

    @pytest.mark.parametrize(
        "arrays",
        [{}, {"features": np.ones((5, 6))}, {"features": np.ones(5), "targets": np.ones(5)}],
    )
    def test_a_dataset_that_does_not_fit_the_problem(self, arrays: dict[str, Any]) -> None:
        welcome = decode_welcome(sample())

        with raises("mismatch", "dataset", MessageError):
            welcome.group(arrays)

    def test_a_dataset_of_a_different_dimension(self) -> None:
        welcome = decode_welcome(sample())
        wider = LinearRegression(dimension=7).load(5, 0).train

        with raises("mismatch", "Welcome.dimension", MessageError):
            welcome.group(wider)


def test_encodes_parameters_as_json() -> None:
    component = message(shared_run(), (1,)).coding

    assert component.kind == "cyclic"
    assert json.loads(component.parameters) == {"load": 2, "tasks": "redrawn"}


def test_has_local_steps_with_the_learning_rate_of_the_server() -> None:
    prepared = small("local.steps=3", "step.learning_rate=0.25")
    welcome = message(prepared, (4,))

    assert decode_welcome(welcome).local == Local(3, 0.25)
    stage: Any = decode_welcome(welcome).group(prepared.data.train).method.local
    assert stage.settings == Local(3, 0.25)
    assert not message(shared_run(), (4,)).HasField("local_steps")

    welcome.local_steps.learning_rate = -1
    with raises("invalid-value", "local steps", MessageError):
        decode_welcome(welcome)


@pytest.mark.parametrize(
    "steps",
    [
        pb.LocalSteps(count=3, learning_rate=0.5, budget_s=2),
        pb.LocalSteps(count=3, optimizer='{"learning_rate": 0.5}', budget_s=2, keeps_unused=True),
    ],
    ids=["plain", "optimizer"],
)
def test_has_the_budget_and_the_optimizer_of_local_steps(steps: pb.LocalSteps) -> None:
    local = decode_welcome(sample(local_steps=steps)).local

    assert (local.steps, local.budget_s, local.keeps_unused) == (3, 2, steps.keeps_unused)
    assert (local.optimizer or local).learning_rate == 0.5
    assert (local.optimizer is not None) == bool(steps.optimizer)


class TestBatch:
    PROBLEM: ClassVar[dict[str, Any]] = {"kind": "least-squares", "samples": 20, "dimension": 30}

    def test_is_sent(self) -> None:
        prepared = small("sampling.batch_size=3", problem=self.PROBLEM)

        welcome = decode_welcome(message(prepared, (4,)))

        assert welcome.batch == 3
        assert welcome.group(prepared.data.train).method.local.minibatches.size == 3

    def test_is_none_if_devices_use_all_samples(self) -> None:
        welcome = decode_welcome(message(shared_run(), (4,)))

        assert welcome.batch is None
        assert welcome.group(shared_run().data.train).method.local.minibatches.size is None

    def test_is_none_if_no_subset_has_more_samples(self) -> None:
        prepared = small("sampling.batch_size=4", problem=self.PROBLEM)

        welcome = decode_welcome(message(prepared, (4,)))

        assert prepared.data.train["sizes"].max() == 4
        assert welcome.batch is prepared.device_group().method.local.minibatches.size is None

    def test_is_rejected_for_a_problem_without_samples(self) -> None:
        prepared = small(problem={"kind": "quadratic", "dimension": 6})
        welcome = message(prepared, (4,))
        decode_welcome(welcome).group(prepared.data.train)
        welcome.batch = 3

        with raises("mismatch", "Welcome.batch", MessageError):
            decode_welcome(welcome).group(prepared.data.train)

    def test_must_suit_the_objective(self) -> None:
        check_batches = Mock(side_effect=ConfigError("batch norm needs two samples"))
        problem = Mock(objective=lambda _: Mock(check_batches=check_batches))
        welcome = replace(decode_welcome(sample(batch=1)), problem=problem)

        with raises("mismatch", "dataset", MessageError):
            welcome.group({})

        check_batches.assert_called_once_with(1)

    def test_needs_samples_only_in_the_subsets_of_these_devices(self) -> None:
        prepared = small("sampling.batch_size=3", "coding.tasks=fixed", problem=self.PROBLEM)
        welcome = decode_welcome(message(prepared, (4,)))

        # Device 4 has the subsets 4 and 0.
        welcome.group({**prepared.data.train, "sizes": np.array([19, 0, 0, 0, 1])})
        for sizes in ([19, 1, 0, 0, 0], [10, 0, 0, 0, 9, 1]):
            with raises("mismatch", "Welcome.batch", MessageError):
                welcome.group({**prepared.data.train, "sizes": np.array(sizes)})


@pytest.mark.parametrize(
    "estimator",
    [
        {"kind": "byz-vr-dm21", "eta": 0.3, "start": "warm"},
        {"kind": "byz-vr-marina"},
        {"kind": "byz-dasha-page"},
    ],
)
def test_has_the_resolved_parameters_of_the_estimator(estimator: dict[str, Any]) -> None:
    compressor = {"kind": "random-sparsification", "keep": 4}
    prepared = small(estimator=estimator, compressor=compressor)

    welcome = decode_welcome(message(prepared, (4,)))

    assert welcome.estimator == prepared.experiment.estimator
    assert None not in ESTIMATORS.write(welcome.estimator).values()


class TestDataOfSomeSubsets:
    def group(self, attack: str, *experiment: str, with_secrets: bool = True) -> DeviceGroup:
        """Device 4 with the data that it is sent, and perhaps the secrets of an experiment."""
        assignments = "devices.byzantine=[4]", "coding.tasks=fixed", "coding.load=1"
        prepared = shared_run(*assignments)
        secrets = secrets_of(shared_run(*assignments, *experiment).experiment)
        return decode_welcome(message(prepared, (4,))).group(
            training_data(prepared, subsets_for(prepared, [4])),
            ATTACKS.read({"kind": attack}),
            secrets if with_secrets else None,
        )

    def test_is_enough_for_most_attacks(self) -> None:
        assert sizes(self.group("sign-flip")) == [0, 0, 0, 0, 1]

    def test_is_completed_for_omniscient_attacks(self) -> None:
        assert sizes(self.group("ipm")) == [1, 1, 1, 1, 1]

    def test_is_completed_when_a_different_attack_needs_it(self) -> None:
        method = cast("Any", self.group("sign-flip").attacker).full_method

        assert method.local.objective.sizes.tolist() == [1, 1, 1, 1, 1]

    def test_cannot_be_completed_without_secrets(self) -> None:
        group = self.group("sign-flip", with_secrets=False)

        with raises("missing", "attack"):
            _ = cast("Any", group.attacker).full_method

    @pytest.mark.parametrize("change", ["problem.data_seed=8", "problem.dimension=5"])
    def test_must_be_that_of_the_experiment(self, change: str) -> None:
        with raises("mismatch", "problem"):
            self.group("ipm", change)


def sizes(group: DeviceGroup) -> list[int]:
    result: list[int] = cast("FiniteSumObjective", group.method.local.objective).sizes.tolist()
    return result


def test_gives_a_group_without_secrets_by_default() -> None:
    prepared = shared_run("devices.byzantine=[4]")
    welcome = decode_welcome(message(prepared, (4,)))
    secrets = secrets_of(prepared.experiment)

    def attacker(secrets: Secrets | None = None) -> Any:
        return welcome.group(
            prepared.data.train, cast("Any", prepared.experiment.attack), secrets
        ).attacker

    assert attacker().secrets is None
    assert attacker(secrets).secrets is secrets


@pytest.mark.parametrize("assignment", ["devices.count=6", "seed=2", "devices.byzantine=[3]"])
def test_rejects_the_secrets_of_a_different_experiment(assignment: str) -> None:
    prepared = shared_run("devices.byzantine=[4]")
    secrets = secrets_of(small("devices.byzantine=[4]", assignment).experiment)
    welcome = decode_welcome(message(prepared, (4,)))

    with raises("mismatch", assignment.partition("=")[0]):
        welcome.group(prepared.data.train, secrets=secrets)


@pytest.mark.parametrize("run_id", ["", "../" * 10 + "ab", "A" * 32, "a" * 33, "a" * 32 + "\n"])
def test_refuses_a_run_id_that_is_unsafe_as_a_file_name(run_id: str) -> None:
    welcome = sample(run_id=run_id)

    with raises("invalid-value", "Welcome.run_id", MessageError):
        decode_welcome(welcome)
