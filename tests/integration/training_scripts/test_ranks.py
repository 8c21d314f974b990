"""Devices whose scripts run as several torch.distributed ranks."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from safetensors.numpy import load_file
from support.cluster import (
    PATIENCE_S,
    Server,
    free_address,
    read_rounds,
    serving,
    summary_in,
    wait_until,
)
from support.forked_ranks import Outcome, init_process_group, run_ranks

import comlad

with suppress(ImportError):  # the tests are then skipped
    import torch
    import torch.distributed as dist
    from support.scripts import rank_script, rank_stacks
    from support.scripts.rank_script import KEEP_LOCAL, Network, new_optimizer, train, wrap
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

pytestmark = [pytest.mark.integration, pytest.mark.torch]

TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial(Network(), "initial.safetensors", keep_local=KEEP_LOCAL)


@contextmanager
def server_for(
    count: int = 1, rounds: int = 2, *, resume: bool = False, **changes: Any
) -> Iterator[Server]:
    tables = {
        "name": "ranks",
        "rounds": rounds,
        "preset": "fedavg",
        "devices": {
            "count": count,
            "quorum": count,
            "deadline_s": 3 * PATIENCE_S,
            "max_skipped": 1,
        },
        "script": {"steps": 3},
        "problem": {"kind": "script", "initial": os.path.abspath("initial.safetensors")},
    }
    options = ["--resume"] if resume else []
    with serving(tables | changes, Path.cwd(), *options) as server:
        yield server


def run_one_device(function: Callable[..., Any], *arguments: Any, **options: Any) -> list[Outcome]:
    """Run the ranks of the only device of a run."""
    with server_for(rounds=options.pop("rounds", 2), **options.pop("tables", {})) as server:
        variables = {"COMLAD_SERVER": server.address, "COMLAD_DEVICE": "0"}
        outcomes = run_ranks(function, *arguments, variables=variables, **options)
        if not any(outcome.error for outcome in outcomes):
            server.finish()
    return outcomes


def errors_of(outcomes: list[Outcome]) -> list[str]:
    return [outcome.error for outcome in outcomes]


def assert_close(tensors: dict[str, Any], expected: dict[str, Any]) -> None:
    assert tensors
    for name, tensor in tensors.items():
        torch.testing.assert_close(torch.as_tensor(tensor), expected[name], rtol=0, atol=1e-6)


def torchrun(
    address: str, device: int, *arguments: str
) -> AbstractContextManager[subprocess.Popen[bytes]]:
    """Device 0 starts torchrun directly, and device 1 starts it through comlad-device."""
    command = [*TORCHRUN, rank_script.__file__, *arguments]
    if device == 1:
        command = ["-m", "comlad_device", "--", sys.executable, *command]
    return site(address, device, command)


@contextmanager
def site(address: str, device: int, arguments: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python with these arguments, and kill all of its processes at the end of the block."""
    variables = {**os.environ, "COMLAD_SERVER": address, "COMLAD_DEVICE": str(device)}
    with subprocess.Popen([sys.executable, *arguments], env=variables) as process:
        try:
            yield process
        finally:
            kill_with_descendants(process)


def kill_with_descendants(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        root = psutil.Process(process.pid)
        for member in [root, *root.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                member.kill()


def test_ddp_and_fsdp_match_fedavg_by_hand_after_both_devices_are_killed() -> None:
    with server_for(count=2, rounds=4) as server:
        with torchrun(server.address, 0, "ddp", "2"), torchrun(server.address, 1, "fsdp", "2"):
            wait_until(lambda: server.rounds_closed() > 0, "the first round")
            wait_until(lambda: len(list(Path().glob("blocked-*"))) == 4, "the third round")
        with torchrun(server.address, 0, "ddp") as ddp, torchrun(server.address, 1, "fsdp") as fsdp:
            statuses = [job.wait(2 * PATIENCE_S) for job in (ddp, fsdp)]
        summary = server.finish()

    expected = rank_script.fedavg_by_hand(count=2, rounds=4)
    assert statuses == [0, 0]
    assert_close(load_file("out/model.safetensors"), expected[0].state_dict())
    for device, network in enumerate(expected):
        for rank in (0, 1):
            assert_close(torch.load(f"final-{device}-{rank}.pt"), network.state_dict())
    scores = [rank_script.evaluate(network.eval())["mse"] for network in expected]
    assert summary["sites"]["metrics"]["mse"] == pytest.approx(sum(scores) / 2, rel=1e-5)


@pytest.mark.examples
@pytest.mark.parametrize("stack", ["lightning", "accelerate", "trainer"])
def test_a_library_on_two_ranks_matches_fedavg_by_hand(stack: str) -> None:
    comlad.save_initial(rank_stacks.Regression(), "initial.safetensors")
    commands = [[rank_stacks.__file__, "plain"], [*TORCHRUN, rank_stacks.__file__, stack]]

    with server_for(count=2) as server, ExitStack() as sites:
        processes = [
            sites.enter_context(site(server.address, device, command))
            for device, command in enumerate(commands)
        ]
        assert [process.wait(3 * PATIENCE_S) for process in processes] == [0, 0]
        server.finish()

    assert_close(load_file("out/model.safetensors"), rank_stacks.fedavg_by_hand(count=2, rounds=2))


def _train_hybrid_shards(rank: int) -> Any:
    init_process_group()
    network = Network()
    model = wrap(network, "hsdp")
    comlad.save_initial(model, f"sharded-{rank}.safetensors", keep_local=KEEP_LOCAL)
    optimizer = new_optimizer(model)

    with comlad.join(model, keep_local=KEEP_LOCAL) as run:
        for round in run:
            round.report(rank_script.evaluate(model.eval()))  # leaves the root module gathered
            train(model.train(), optimizer, run.device)
            rank_script.evaluate(model.eval())
            round.send(samples=24)
    return {name: tensor.numpy() for name, tensor in rank_script.whole_tensors(network).items()}


def test_hybrid_shards_are_saved_and_trained_like_the_plain_model() -> None:
    outcomes = run_one_device(_train_hybrid_shards, size=4)

    expected = rank_script.fedavg_by_hand(count=1, rounds=2, ranks=4)[0].state_dict()
    for outcome in outcomes:
        assert (outcome.error, outcome.log) == ("", [])
        assert_close(outcome.value, expected)
    assert [path.name for path in Path().glob("sharded-*")] == ["sharded-0.safetensors"]
    assert Path("sharded-0.safetensors").read_bytes() == Path("initial.safetensors").read_bytes()


def _measure_on_rank_0(rank: int, wrapper: str) -> Any:
    """Rank 0 alone evaluates a DDP model, or alone reports on a sharded model."""
    init_process_group()
    network = Network()
    model = wrap(network, wrapper)
    optimizer = new_optimizer(model)

    def evaluate(model: Any) -> dict[str, float] | None:
        return rank_script.evaluate(model) if rank == 0 else None

    function = evaluate if wrapper == "ddp" else None
    with comlad.join(model, keep_local=KEEP_LOCAL, evaluate=function) as run:
        for round in run:
            if wrapper == "fsdp":
                metrics = rank_script.evaluate(model.eval())  # leaves the root module gathered
                if rank == 0:
                    round.report(metrics)
            train(model.train(), optimizer, run.device)
            round.send(samples=24)
    return {name: tensor.numpy() for name, tensor in rank_script.whole_tensors(network).items()}


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_measuring_on_rank_0_alone_keeps_the_ranks_in_step(wrapper: str) -> None:
    outcomes = run_one_device(_measure_on_rank_0, wrapper)

    expected = rank_script.fedavg_by_hand(count=1, rounds=2)[0].state_dict()
    for outcome in outcomes:
        assert (outcome.error, outcome.log) == ("", [])
        assert_close(outcome.value, expected)
    assert all("mse" in line["sites"] for line in read_rounds(Path("out")))


def _read_subsets(rank: int, reading_ranks: list[int]) -> Any:
    init_process_group()
    model = wrap(Network(), "ddp")
    optimizer = new_optimizer(model)
    seen = []

    with comlad.join(model, keep_local=KEEP_LOCAL) as run:
        for round in run:
            torch.manual_seed(round.seed)
            seen.append((round.seed, round.subsets if rank in reading_ranks else None))
            train(model, optimizer, run.device)
            round.send()
    return seen


def test_all_ranks_get_the_same_seed_and_subsets_and_one_must_read_them() -> None:
    coded = {"coding": {"tasks": "redrawn"}}

    def run_readers(*ranks: int) -> list[Outcome]:
        shutil.rmtree("out", ignore_errors=True)
        return run_one_device(_read_subsets, list(ranks), tables=coded)

    first, second = run_readers(0, 1)
    assert first == second
    assert [subsets for _, subsets in first.value] == [[0], [0]]
    assert errors_of(run_readers(1)) == ["", ""]
    assert all(
        "has not read this round's round.subsets" in error for error in errors_of(run_readers())
    )


def _load_best(rank: int, loading_ranks: list[int]) -> Any:
    init_process_group()
    network = Network()
    network.head.requires_grad_(False)  # so that a saved model determines its score
    model = wrap(network, "fsdp")
    optimizer = new_optimizer(model)
    features, labels = rank_script.data_of(0)

    def evaluate(model: Any) -> dict[str, Any]:
        error = (model(features) - labels).square().mean()  # with gradients
        return {"mse": error + 1000 * (model.steps != 6)}  # the second round gives the best model

    state = {"rounds": 0} if rank == 0 else None
    with comlad.join(model, evaluate=evaluate, state=state) as run:
        for round in run:
            train(model, optimizer, run.device)
            round.send(samples=24)
        if rank in loading_ranks:
            return run.load_best(), rank_script.evaluate(model.eval())["mse"]
    return None


def run_with_best(loading_ranks: list[int]) -> list[Outcome]:
    network = Network()
    network.head.requires_grad_(False)
    comlad.save_initial(network, "initial.safetensors")
    preset = {"kind": "robust-fine-tuning", "bits_per_parameter": 2, "bits": 4}
    tables = {"preset": preset, "evaluation": {"minimize": "site_mse"}}
    return run_one_device(_load_best, loading_ranks, rounds=3, tables=tables)


def test_all_ranks_score_and_load_the_best_model_despite_error_feedback() -> None:
    outcomes = run_with_best(loading_ranks=[0, 1])

    assert errors_of(outcomes) == ["", ""]
    network = Network()
    saved = load_file("out/best/model.safetensors")
    network.load_state_dict({name: torch.tensor(saved[name]) for name in saved}, strict=False)
    score = pytest.approx(rank_script.evaluate(network.eval())["mse"], rel=1e-6)
    assert summary_in(Path("out"))["best"]["value"] == score
    assert [outcome.value for outcome in outcomes] == [(2, score)] * 2


def test_says_that_every_rank_must_load_the_best_model() -> None:
    leader, _ = run_with_best(loading_ranks=[0])

    assert "the ranks differ in whether they call run.load_best()" in leader.error


def _shift_weights(network: Any) -> None:
    """Stand in for training, because a run whose model never changes fails."""
    network.first.weight.data += 1


def _count_rounds(rank: int, last_round: int) -> list[tuple[int, int]]:
    init_process_group()
    network = Network()
    state = {"count": 100 * rank}

    counts = []
    with comlad.join(network, keep_local=KEEP_LOCAL, state=state) as run:
        for round in run:
            counts.append((round.number, state["count"]))
            if round.number == last_round:
                break
            state["count"] += 1
            _shift_weights(network)
            round.send(samples=24)
    return counts


def test_each_rank_gets_its_own_state_back_unless_the_number_of_ranks_changes() -> None:
    with server_for(rounds=3) as server:
        variables = {"COMLAD_SERVER": server.address, "COMLAD_DEVICE": "0"}
        run_ranks(_count_rounds, 1, variables=variables)
        same = run_ranks(_count_rounds, 2, variables=variables)
        grown = run_ranks(_count_rounds, 3, variables=variables, size=3)
        summary = server.finish()

    assert [outcome.value for outcome in same] == [[(1, 1), (2, 2)], [(1, 101), (2, 102)]]
    assert [outcome.value for outcome in grown] == [[(2, 0)], [(2, 100)], [(2, 200)]]
    assert summary["lost_states"]


def _draw_and_spend(rank: int, accepted: list[str]) -> list[tuple[int, float]]:
    init_process_group()
    network = Network()
    rng = np.random.default_rng(rank)
    spent = {"rounds": 100 * rank}

    seen = []
    with comlad.join(
        network,
        keep_local=KEEP_LOCAL,
        state={"rng": rng},
        never_undo=spent,
        accept_changes=accepted,
    ) as run:
        print(run.rounds)
        for round in run:
            spent["rounds"] += 1
            seen.append((spent["rounds"], rng.random()))
            _shift_weights(network)
            if rank == 1 and round.number == 1:
                round.skip()
            else:
                round.send(samples=24)
    return seen


def test_each_rank_moves_on_after_a_failed_round_and_must_accept_an_extension() -> None:
    with server_for(rounds=2, resume=True) as server:
        variables = {"COMLAD_SERVER": server.address, "COMLAD_DEVICE": "0"}
        run_ranks(_draw_and_spend, [], variables=variables)
        server.finish()
    with server_for(rounds=4, resume=True) as server:
        variables = {"COMLAD_SERVER": server.address, "COMLAD_DEVICE": "0"}
        refused = run_ranks(_draw_and_spend, [], variables=variables)
        accepted = run_ranks(_draw_and_spend, ["rounds"], variables=variables)
        server.finish()

    assert all('accept_changes=["rounds"]' in error for error in errors_of(refused))
    for rank, outcome in enumerate(accepted):
        draws = np.random.default_rng(rank).random(4)
        assert outcome.value == [(100 * rank + 3, draws[2]), (100 * rank + 4, draws[3])]


def _add_one_in_shards(rank: int) -> tuple[list[float], int]:
    init_process_group()
    mesh = init_device_mesh("cpu", (2,))
    model = fully_shard(torch.nn.Linear(1, 2, bias=False), mesh=mesh)
    state = {"count": 100 * rank}

    def evaluate(model: Any) -> dict[str, float]:
        return {"sum": model.weight.full_tensor().sum().item()}

    starts = []
    with comlad.join(model, evaluate=evaluate, state=state) as run:
        for round in run:
            starts.append(evaluate(model)["sum"])
            with torch.no_grad():
                model.weight += 1
            state["count"] += 1
            round.send(samples=1)
    return starts, state["count"]


def test_shards_overlap_and_score_the_global_model() -> None:
    comlad.save_initial({"weight": np.zeros((2, 1), np.float32)}, "initial.safetensors")
    with server_for(rounds=3, devices={"count": 1, "overlap": True}) as server:
        variables = {"COMLAD_SERVER": server.address, "COMLAD_DEVICE": "0"}
        outcomes = run_ranks(_add_one_in_shards, variables=variables)
        server.finish()

    assert [outcome.value for outcome in outcomes] == [([0, 2, 4], 3), ([0, 2, 4], 103)]
    assert [line["sites"]["sum"] for line in read_rounds(Path("out"))] == [0, 2, 4]


def _end_rounds_differently(rank: int) -> list[int]:
    init_process_group()
    model = wrap(Network(), "fsdp")
    optimizer = new_optimizer(model)

    numbers = []
    with comlad.join(model, keep_local=KEEP_LOCAL) as run:
        for round in run:
            numbers.append(round.number)
            train(model, optimizer, run.device)
            if (rank, round.number) == (1, 0):
                model.first.weight.detach().to_local()[0, 0] = torch.nan
            if (rank, round.number) == (1, 1):
                round.skip("no data")
            elif (rank, round.number) != (1, 2):
                if (rank, round.number) == (1, 3):
                    model.first.bias.to_local().view(torch.int32)[-1] += 1  # only its last bit
                round.send(samples=24)
    return numbers


def test_all_ranks_skip_a_round_if_one_of_them_has_no_update() -> None:
    leader, other = run_one_device(_end_rounds_differently, rounds=4)

    assert leader.value == other.value == [0, 1, 2, 3]
    assert other.log == []
    assert len(leader.log) == 4
    assert "round 0: tensor 'first.weight' contains NaN" in leader.log[0]
    assert "round 1: rank 1 has skipped the round: no data" in leader.log[1]
    assert "round 2: rank 1 has skipped the round: round.send() was not called" in leader.log[2]
    assert "round 3: the script has changed 'first.bias', but frozen" in leader.log[3]
    assert [bool(line.get("skipped")) for line in read_rounds(Path("out"))] == [1, 1, 1, 0]


def _change_a_frozen_shard(rank: int) -> None:
    init_process_group()
    model = wrap(Network(), "fsdp")
    with comlad.join(model, keep_local=KEEP_LOCAL) as run:
        for round in run:
            if rank == 1:
                model.first.bias.to_local()[-1] += 1
            round.send(samples=24)


def test_all_ranks_refuse_a_frozen_tensor_that_one_of_them_has_changed() -> None:
    with server_for(rounds=1) as server:
        variables = {"COMLAD_SERVER": server.address, "COMLAD_DEVICE": "0"}
        outcomes = run_ranks(_change_a_frozen_shard, variables=variables)

    for outcome in outcomes:
        assert "the script has changed 'first.bias', but frozen" in str(outcome.error)


def _load_a_different_base(rank: int) -> None:
    init_process_group()
    model = wrap(Network(), "fsdp")
    if rank == 1:
        model.first.bias.to_local()[-1] += 1
    comlad.join(model, keep_local=KEEP_LOCAL)


def _build_a_different_table(rank: int) -> None:
    init_process_group()
    network = Network()
    network.table += rank
    comlad.join(wrap(network, "fsdp"), keep_local=KEEP_LOCAL)


def _set_a_table_after_joining(rank: int) -> None:
    init_process_group()
    network = Network()
    with comlad.join(wrap(network, "fsdp"), keep_local=KEEP_LOCAL) as run:
        network.table += rank
        next(run)


@pytest.mark.parametrize(
    ("script", "problem"),
    [
        (_load_a_different_base, "'first.bias' has different values"),
        (_build_a_different_table, "'table' has different values"),
        (_set_a_table_after_joining, "changed 'table' between"),
    ],
)
def test_compares_every_rank_with_the_initial_model(script: Any, problem: str) -> None:
    with server_for(rounds=1) as server:
        variables = {"COMLAD_SERVER": server.address, "COMLAD_DEVICE": "0"}
        outcomes = run_ranks(script, variables=variables)

    for outcome in outcomes:
        assert problem in str(outcome.error)


def _shard_after_joining(rank: int) -> None:
    init_process_group()
    network = Network()
    network.first.weight.data += rank  # as without a seed

    with comlad.join(network, keep_local=KEEP_LOCAL) as run:
        model = wrap(network, "fsdp")
        for round in run:
            train(model, new_optimizer(model), run.device)
            round.send(samples=24)


def test_sharding_different_weights_after_the_join_is_not_a_late_load() -> None:
    assert not any(errors_of(run_one_device(_shard_after_joining, rounds=1)))


def _forget_ddp(rank: int) -> None:
    init_process_group()
    network = Network()
    optimizer = new_optimizer(network)
    # comlad must not wait in the script's process group.
    dist.distributed_c10d._set_pg_timeout(timedelta(milliseconds=1))

    with comlad.join(network, keep_local=KEEP_LOCAL, evaluate=lambda _: {"score": rank}) as run:
        for round in run:
            train(network, optimizer, run.device)
            round.send(samples=24)


def test_warns_once_of_ranks_that_train_or_evaluate_separately() -> None:
    leader, other = run_one_device(_forget_ddp)

    assert errors_of([leader, other]) == ["", ""]
    assert len(leader.log) == 2
    assert "the ranks have trained different values of 'first.weight'" in leader.log[0]
    assert "the metric 'score' is 1 on rank 1, but 0 on rank 0" in leader.log[1]


def _fail(rank: int, fault: str, failing_rank: int) -> None:
    """One rank has a fault. The other ranks continue, and enter the next collective."""
    init_process_group()
    network = Network()
    model = wrap(network, "ddp")
    optimizer = new_optimizer(model)
    own_fault = fault if rank == failing_rank else ""
    if own_fault == "tensor":
        network.register_buffer("extra", torch.zeros(1))
    evaluate = rank_script.evaluate if own_fault == "evaluate" else None

    with comlad.join(network, keep_local=KEEP_LOCAL, evaluate=evaluate) as run:
        for round in run:
            if own_fault == "raise":
                raise ValueError("the disk is full")
            train(model, optimizer, run.device)
            if own_fault == "break":
                break
            if own_fault == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            round.send(samples=12 if own_fault == "samples" else 24)


@pytest.mark.parametrize("failing_rank", [0, 1])
def test_an_exception_reaches_the_ranks_that_wait_in_a_training_collective(
    failing_rank: int,
) -> None:
    outcomes = run_one_device(_fail, "raise", failing_rank, size=3)

    assert outcomes.pop(failing_rank).error == "ValueError: the disk is full"
    message = f"rank {failing_rank} has failed: ValueError: the disk is full"
    for outcome in outcomes:
        assert outcome.error == f"ComladError: {message}"
        assert f"comlad: {message}" in outcome.log  # in case the launcher kills this rank


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("tensor", "the server's model lacks the tensor 'extra'"),
        ("evaluate", "the ranks differ in whether they pass evaluate= to comlad.join"),
        ("samples", "the device's whole training set (by rank: 24, 12)"),
    ],
)
def test_a_mistake_on_one_rank_ends_all_ranks_with_its_message(fault: str, message: str) -> None:
    outcomes = run_one_device(_fail, fault, 1)

    assert all(message in error for error in errors_of(outcomes)), outcomes


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("break", "rank 1 has failed: the script left the loop before the run was over"),
        ("kill", "another rank of this device has exited"),
    ],
)
def test_does_not_wait_for_a_rank_that_has_left(fault: str, message: str) -> None:
    leader, _ = run_one_device(_fail, fault, 1)

    assert message in leader.error


def _join(rank: int, options: list[dict[str, Any] | None]) -> None:
    """Join with this rank's options, or wait in a collective if it has none."""
    from comlad_device.script.ranks import roll_call

    init_process_group()
    own = options[rank]
    if None in options:
        roll_call._TIMEOUT_S = 0.5
        roll_call._FIRST_WARNING_S = 0.0
    if own is None:
        dist.barrier()
    else:
        comlad.join(Network(), **own)


def test_all_ranks_raise_the_reason_why_rank_0_cannot_connect() -> None:
    options: dict[str, Any] = {"server": free_address(), "device": 0, "connect_timeout": 0.1}

    leader, other = run_ranks(_join, [options, options])

    assert options["server"] in leader.error
    assert other.error == leader.error


@pytest.mark.parametrize("absent", [0, 1])
def test_names_the_rank_that_does_not_join(absent: int) -> None:
    options: list[Any] = [None if rank == absent else {} for rank in (0, 1)]

    present = run_ranks(_join, options)[1 - absent]

    problem = rf"not all ranks have called comlad.join after \d+ s \(missing: {absent}\)"
    assert re.search(problem, present.log[0])
    assert re.match(f"ComladError: {problem}; every rank must call it", present.error)


def test_refuses_a_gpu_index_as_the_device() -> None:
    errors = errors_of(run_ranks(_join, [{"device": 0}, {"device": 1}]))

    assert all("the same ID (not a GPU)" in error for error in errors), errors


def _initialize_late(rank: int, devices: list[int], wrapper: str) -> Any:
    network = Network()
    optimizer = new_optimizer(network)
    model = None

    with comlad.join(network, keep_local=KEEP_LOCAL, device=devices[rank]) as run:
        for round in run:
            if wrapper and model is None:
                init_process_group()
                model = wrap(network, wrapper)
            if model is None:
                _shift_weights(network)
            else:
                train(model, optimizer, run.device)
            round.send(samples=24)
    return run.device


def run_late(devices: list[int], wrapper: str) -> list[Outcome]:
    with server_for(count=len(set(devices))) as server:
        variables = {"COMLAD_SERVER": server.address}
        outcomes = run_ranks(_initialize_late, devices, wrapper, variables=variables)
        if not any(errors_of(outcomes)):
            server.finish()
    return outcomes


def test_ranks_may_initialize_their_process_group_after_joining() -> None:
    outcomes = run_late(devices=[0, 0], wrapper="ddp")

    assert outcomes == [Outcome(0, "", [])] * 2
    expected = rank_script.fedavg_by_hand(count=1, rounds=2)[0].state_dict()
    assert_close(load_file("out/model.safetensors"), expected)


def test_processes_with_different_devices_and_no_process_group_are_separate_devices() -> None:
    outcomes = run_late(devices=[0, 1], wrapper="")

    assert [(outcome.value, outcome.error) for outcome in outcomes] == [(0, ""), (1, "")]


def test_separate_devices_must_not_train_together() -> None:
    errors = errors_of(run_late(devices=[0, 1], wrapper="ddp"))

    assert all("joined alone, but now trains as one of 2 ranks" in error for error in errors), (
        errors
    )
