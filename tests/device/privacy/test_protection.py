"""A device with a ledger, and a hostile server."""

import asyncio
import errno
import json
import os
import tracemalloc
from collections.abc import Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from scipy.stats import kstest
from support.expected_errors import raises
from support.privacy_trials import private_tables, write_records

from comlad.algorithms.attacks import ATTACKS
from comlad.errors import ComladError, ConfigError, ErrorCode
from comlad.experiment import read_experiment
from comlad.problems._regression import RidgeRegression
from comlad.problems.datasets import Data, device_arrays, read_device_samples
from comlad.rng import Purpose, device_generator, device_key
from comlad.rounds.privacy import Privacy
from comlad.v1 import training_pb2 as pb
from comlad.wire import encode_dataset, encode_finished
from comlad_device.client import Client, ClientOptions
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_device.privacy import protection
from comlad_device.privacy.ledger import Ledger
from comlad_device.privacy.protection import secret_noise
from comlad_server.messages import encode_welcome
from comlad_server.setup import prepare


def welcome(**changes: Any) -> pb.Welcome:
    """The Welcome of `private_tables` with changes; a dict changes a component's parameters."""
    data = encode_welcome(
        prepare(read_experiment(private_tables())), (0, 1), encode_dataset({}).digest()
    )
    fields = {f.name: value for f, value in pb.TrainResponse.FromString(data).welcome.ListFields()}
    for name, change in changes.items():
        if isinstance(change, dict):
            table = json.loads(fields[name].parameters) | change
            fields[name].parameters = json.dumps({k: v for k, v in table.items() if v is not None})
        else:
            fields[name] = change
    return pb.Welcome(**fields)


def part(kind: str) -> pb.Component:
    return pb.Component(kind=kind, parameters="{}")


def round_of(number: int, model: float = 0.0, tasks: Sequence[int] = (0, 1)) -> pb.Round:
    values = np.full(6, model).tobytes()
    return pb.Round(round=number, model_float64=values, tasks=tasks, permutation=b"\0\1")


@dataclass
class Hostile:
    """A server that sends what it is told to, and keeps all that it receives."""

    directory: Path
    last_row: str = ""  # one more record of device 0
    ready: list[pb.Ready] = field(default_factory=list)
    vectors: list[Any] = field(default_factory=list)  # of both devices, for each reply
    entered: list[int] = field(default_factory=list)  # the rounds in the ledger at that time

    def run(
        self,
        first: pb.Welcome,
        rounds: Sequence[pb.Round],
        budget: float | None = 2,
        **options: Any,
    ) -> None:
        ledger = None if budget is None else Ledger(self.directory / "ledger", budget, 1e-5)
        client = ClientOptions(
            "", (0, 1), data=write_records(self.directory), ledger=ledger, **options
        )
        with (self.directory / "0.csv").open("a") as file:
            file.write(self.last_row)
        with closing(ledger) if ledger else nullcontext():
            asyncio.run(self._serve(client, first, rounds))

    def rounds_entered(self) -> int:
        lines = (self.directory / "ledger").read_text().splitlines()
        return sum(json.loads(line)["rounds"] for line in lines)

    async def _serve(
        self, client: ClientOptions, first: pb.Welcome, rounds: Sequence[pb.Round]
    ) -> None:
        async def train(_: object, context: Any) -> None:
            await context.read()  # Join
            for response in (
                pb.TrainResponse(welcome=first),
                *(pb.TrainResponse(round=r) for r in rounds),
            ):
                await context.write(response.SerializeToString())
                if not isinstance(data := await context.read(), bytes):
                    return
                if (request := pb.TrainRequest.FromString(data)).HasField("ready"):
                    self.ready.append(request.ready)
                    continue
                self.vectors.append(
                    np.array([np.frombuffer(p.values) for p in request.reply.parts])
                )
                self.entered.append(self.rounds_entered())
            await context.write(encode_finished(len(rounds)))

        server = grpc.aio.server()
        methods: dict[str, Any] = {"Train": grpc.stream_stream_rpc_method_handler(train)}
        service = grpc.method_handlers_generic_handler("comlad.v1.TrainingService", methods)
        server.add_generic_rpc_handlers((service,))
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        try:
            await Client(replace(client, server=address)).run()
        finally:
            await server.stop(None)


@pytest.fixture
def server(tmp_path: Path) -> Hostile:
    return Hostile(tmp_path)


def cause_of(error: BaseException) -> tuple[str, str]:
    """The code and the key of an error, or of the invalid message that caused it."""
    cause = error.__cause__ if isinstance(error, ServerRefusedError) else error
    assert isinstance(cause, ComladError)
    return cause.code, cause.key


ADAMW = '{"kind": "adamw", "learning_rate": 0.1}'
SIMULATED = pb.Privacy(epsilon=2, delta=1e-5, clip=1, simulated=True)


@pytest.mark.parametrize(
    ("changes", "code", "key"),
    [
        ({"privacy": None}, "conflict", "--ledger"),
        ({"privacy": SIMULATED}, "conflict", "--ledger"),
        ({"privacy": pb.Privacy(epsilon=3, delta=1e-5, clip=1)}, "invalid-value", "--max-epsilon"),
        ({"privacy": pb.Privacy(epsilon=1, delta=0.09, clip=1)}, "invalid-value", "--max-epsilon"),
        ({"privacy": pb.Privacy(epsilon=0.1, delta=0.1, clip=1)}, "invalid-value", "privacy.delta"),
        ({"privacy": pb.Privacy(epsilon=np.nan, delta=1e-5, clip=1)}, "invalid-value", "privacy"),
        ({"privacy": pb.Privacy(epsilon=1, delta=1e-5, clip=5e-324)}, "invalid-value", "privacy"),
        ({"rounds": 0}, "invalid-value", "Welcome.rounds"),
        ({"batch": 1}, "conflict", "sampling.batch_size"),
        ({"audited": True}, "conflict", "audit"),
        ({"local_steps": pb.LocalSteps(count=2, learning_rate=1)}, "conflict", "local.steps"),
        ({"local_steps": pb.LocalSteps(count=1, optimizer=ADAMW)}, "conflict", "local.optimizer"),
        ({"estimator": part("byz-vr-dm21")}, "conflict", "estimator.kind"),
        ({"coding": {"load": 2}}, "conflict", "coding"),
        ({"coding": {"tasks": "redrawn"}}, "conflict", "coding"),
        ({"problem": part("quadratic")}, "conflict", "problem.kind"),
        ({"problem": part("softmax-regression")}, "conflict", "privacy.mode"),
        ({"problem": {"standardize": True}}, "conflict", "problem.standardize"),
        ({"problem": {"classes": None, "test": "digits"}}, "missing", "problem.classes"),
    ],
)
def test_refuses_a_welcome(server: Hostile, changes: dict[str, Any], code: str, key: str) -> None:
    with pytest.raises((ConfigError, ServerRefusedError)) as caught:
        server.run(welcome(**changes), [round_of(0)])

    assert cause_of(caught.value) == (code, key), caught.value
    assert not server.ready


@pytest.mark.parametrize(
    ("changes", "options", "code", "key"),
    [
        ({}, {}, "missing", "--ledger"),
        ({}, {"simulates_privacy": True}, "missing", "--ledger"),
        ({"privacy": SIMULATED}, {}, "missing", "--simulate-privacy"),
        (
            {"privacy": SIMULATED},
            {"simulates_privacy": True, "reports": True},
            "conflict",
            "--report",
        ),
        ({}, {"attack": ATTACKS.read({"kind": "ipm"})}, "conflict", "attack.kind"),
    ],
)
def test_refuses_without_a_ledger(
    server: Hostile, changes: dict[str, Any], options: dict[str, Any], code: ErrorCode, key: str
) -> None:
    with raises(code, key):
        server.run(welcome(**changes), [], None, **options)

    assert not server.ready


@pytest.mark.parametrize(("budget", "sent"), [(2, 4), (4, 13)])  # 4 (0.92493 / 0.50155)² = 13.6
def test_stops_at_the_budget_of_ten_times_the_rounds(
    server: Hostile, budget: float, sent: int
) -> None:
    with raises("invalid-value", "--max-epsilon"):
        server.run(welcome(), [round_of(t % 4) for t in range(40)], budget)

    assert server.entered == [*range(1, sent + 1)]


def test_repeats_only_the_last_vector_for_nothing(server: Hostile) -> None:
    server.run(welcome(), [round_of(0), round_of(0), round_of(0, 1e-300), round_of(0), round_of(1)])

    assert server.entered == [1, 1, 2, 3, 4]
    assert (server.vectors[0] == server.vectors[1]).all()


def test_refuses_to_put_a_record_into_two_vectors(server: Hostile) -> None:
    with pytest.raises(ServerRefusedError) as caught:
        server.run(welcome(), [round_of(0, tasks=(0, 0))])

    assert cause_of(caught.value) == ("unexpected", "tasks")
    assert not server.vectors


def test_sends_nothing_with_a_full_disk(server: Hostile, monkeypatch: pytest.MonkeyPatch) -> None:
    def sync(_: int) -> None:
        if len(server.vectors) == 2:
            raise OSError(errno.ENOSPC, "No space left")

    monkeypatch.setattr(os, "fsync", sync)

    with raises("unwritable", "--ledger"):
        server.run(welcome(), [*map(round_of, range(4))])

    assert server.entered == [1, 2]


def test_fails_if_other_code_asks_for_a_gradient(
    server: Hostile, monkeypatch: pytest.MonkeyPatch
) -> None:
    def bypass(group: Any, assignment: Any, *_: object) -> None:
        group.method.local.objective.gradients(assignment.model, assignment.tasks)

    monkeypatch.setattr("comlad_device.client._trainer.device_messages", bypass)

    with raises("conflict", "--ledger"):
        server.run(welcome(), [round_of(0)])


def test_does_not_tell_whether_a_value_occurs(
    server: Hostile, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(protection, "secret_noise", np.zeros)

    for ages in ([30, 93], [92, 93]):
        problem = {"label": "age", "columns": ["dose", "label"], "classes": ages}
        server.run(welcome(problem=problem), [round_of(0)], 8)

    assert server.ready[0] == server.ready[1]
    assert {f.name for f, _ in server.ready[0].ListFields()} == {
        "arithmetic_sha256",
        "build",
        "adds_noise",
        "wants_unused",
    }
    assert server.vectors[0][0] == pytest.approx([0, 0, 0, 0, -0.05, 0.05])  # one of ten records
    assert not server.vectors[1].any()
    assert "9 of 10 samples" in caplog.text


@pytest.mark.parametrize("row", ["30,1,4b", "30,1,inf", "30,NA,1", ",,"])
def test_does_not_tell_whether_a_text_occurs(
    server: Hostile, row: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protection, "secret_noise", np.zeros)
    server.last_row = row

    for problem in ({}, {"label": "age", "columns": ["dose", "label"], "classes": [30, 31]}):
        server.run(welcome(problem=problem), [round_of(0)], 8)

        assert 11 * server.vectors[-1][0] == pytest.approx(10 * server.vectors[-1][1])


@pytest.mark.parametrize(
    ("rows", "error"),
    [("30,high,1\n" * 11, "dose"), ("30,1", "line 12 ")],
)
def test_spends_nothing_on_a_wrong_table(server: Hostile, rows: str, error: str) -> None:
    server.last_row = rows

    with pytest.raises(ConfigError, match=error):
        server.run(welcome(), [round_of(0)])

    assert server.rounds_entered() == 0


@pytest.mark.parametrize("deviation", [1, 1e-300])
@np.errstate(all="ignore")
def test_a_record_that_overflows_costs_no_copy_of_all(tmp_path: Path, deviation: float) -> None:
    features = np.zeros((1000, 100))
    features[7] = 1e200
    np.savez(file := tmp_path / "own.npz", features=features, labels=np.ones(1000))
    problem = RidgeRegression(
        data="devices", shape=(100,), means=(0,) * 100, deviations=(deviation,) * 100
    )
    arrays = device_arrays(problem, read_device_samples(problem, str(file), [0], private=True), 1)
    objective = problem.objective(Data(arrays))
    clips = np.where(arrays["is_empty"], 0, 1.0)

    tracemalloc.start()  # in place of the time, which a server would measure
    total = objective.clipped_gradients(np.zeros(101), np.zeros(1, np.intp), clips)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()

    assert total.sum() == -999
    assert peak < features.nbytes / 4


def test_takes_back_booked_rounds_when_it_leaves(server: Hostile) -> None:
    with pytest.raises(ServerRefusedError):
        server.run(welcome(rounds=100), [round_of(0), round_of(1, tasks=(0, 0))], 8)

    assert (server.entered, server.rounds_entered()) == ([6], 1)


def test_has_the_noise_of_the_promise(server: Hostile, monkeypatch: pytest.MonkeyPatch) -> None:
    for noise in (np.zeros, np.ones):
        monkeypatch.setattr(protection, "secret_noise", noise)
        server.run(welcome(privacy=pb.Privacy(epsilon=2, delta=1e-5, clip=0.25)), [round_of(0)], 8)

    assert np.linalg.norm(server.vectors[0][0]) <= 0.25
    # ε = 2 at δ = 1e-5 corresponds to μ = 0.50155. The noise is proportional to clip / μ.
    assert server.vectors[1] - server.vectors[0] == pytest.approx(0.25 * 2 / 0.50155 / 10, rel=1e-5)


def test_the_keys_take_off_only_simulated_noise(server: Hostile) -> None:
    generators = [device_generator(device_key(0, device), Purpose.PRIVACY, 0) for device in (0, 1)]
    known = Privacy(2).sigma(4) / 10 * np.array([rng.standard_normal(6) for rng in generators])

    server.run(welcome(), [round_of(0)], 8)
    server.run(welcome(), [round_of(0)], 8)
    server.run(welcome(privacy=SIMULATED), [round_of(0)], None, simulates_privacy=True)

    first, second, simulated = server.vectors  # both devices have the same records
    assert np.allclose(*simulated - known)
    assert not np.allclose(*first - known)
    assert len({*first.ravel(), *second.ravel()}) == 24


def test_secret_noise_is_normal_and_independent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "urandom", np.random.default_rng(0).bytes)

    noise = secret_noise(100_001)

    assert len(np.unique(noise)) == 100_001
    assert kstest(noise, "norm").pvalue > 0.01
    assert noise.std() == pytest.approx(1, abs=0.01)
    correlations = np.fft.irfft(np.abs(np.fft.rfft(noise)) ** 2, len(noise)) / len(noise)
    assert np.abs(correlations[1:]).max() < 0.02


@pytest.mark.torch
def test_stays_if_the_servers_scales_make_a_network_overflow(server: Hostile) -> None:
    first = welcome(problem={"model": "mlp", "means": [30, 0], "deviations": [1e-30, 1]})
    first.problem.kind = "torch"
    first.dimension = 502
    first.downlink_bits = 8
    first.initial_key = bytes(16)
    round = round_of(0)
    round.model_float32 = np.linspace(-1e9, 1e9, 502, dtype=np.float32).tobytes()

    server.run(first, [round])

    assert server.entered == [1]
    assert np.abs(server.vectors).max() < 10
