"""A script continues from its saved state on a machine with different GPUs, or with none."""

from pathlib import Path
from typing import Any

import pytest
from support.gpus.machine import Machine
from support.gpus.servers import script_server

import comlad
from comlad_device.script._serialization import ArrayPickler, ArrayUnpickler, Placement, to_bytes
from comlad_device.script._state import ScriptState

torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.torch, pytest.mark.long]


class Sum:
    """Like many classes of users, it keeps the tensors that `load_state_dict` receives."""

    def __init__(self, device: str) -> None:
        self.total = torch.zeros(2, device=device)
        self.cpu_generator_state = torch.get_rng_state()
        self.losses = torch.zeros(2, dtype=torch.float64)

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        torch.set_rng_state(self.cpu_generator_state)


def script(options: dict[str, Any], device: str, stop: int | None = None) -> dict[str, float]:
    """Add 1 to every kind of saved value in each round, and return these values."""
    model = torch.nn.Linear(2, 2, device=device)
    torch.nn.init.zeros_(model.bias)
    optimizer = torch.optim.AdamW([model.weight], capturable=device.startswith("cuda"))
    kind = torch.device(device).type
    scaler = torch.amp.GradScaler(kind, enabled=kind == "cuda")
    generator = torch.Generator(device)
    ones = torch.ones(2, device=device)
    state = {"optimizer": optimizer, "scaler": scaler, "object": Sum(device), "anchor": 0 * ones}
    never_undo: dict[str, Any] = {"generator": generator}

    with comlad.join(model, state=state, never_undo=never_undo, **options) as run:
        for round in run:
            if round.number == stop:
                break
            optimizer.zero_grad()
            scaler.scale(model(torch.rand(2, device=device, generator=generator)).sum()).backward()
            scaler.step(optimizer)
            scaler.update()

            model.bias.data += ones
            state["object"].total += ones
            state["anchor"] += ones
            state["added"] = state.get("added", 0) + ones
            never_undo["added"] = never_undo.get("added", 0) + ones
            round.send(samples=1)

    values = {
        "optimizer": optimizer.state[model.weight]["step"],
        "local": model.bias.detach(),
        "object": state["object"].total,
        "anchor": state["anchor"],
        "added": state["added"],
        "never_undo": never_undo["added"],
    }
    return {name: float(value.mean()) for name, value in values.items()}


def test_continues_on_one_machine_after_another(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    model = torch.nn.Linear(2, 2)

    with script_server(model, {"rounds": 5}, keep_local=["bias"]) as options:
        machine.call(script, options, "cuda:1", stop=1)
        machine.only(0).call(script, options, "cuda:0", stop=2)
        machine.only().call(script, options, "cpu", stop=3)
        machine.call(script, options, "cuda:0", stop=4)
        values = machine.call(script, options, "cuda:1")

    assert values == dict.fromkeys(values, 5)


def test_continues_on_the_cpu_after_mps_and_back(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "mps")
    model = torch.nn.Linear(2, 2)

    with script_server(model, keep_local=["bias"]) as options:
        machine.call(script, options, "mps", stop=1)
        machine.call(script, options, "cpu", stop=2)
        values = machine.call(script, options, "mps")

    assert values == dict.fromkeys(values, 3)


def save_tensors(model_device: str, devices: list[str]) -> bytes:
    tensors = [torch.ones(2, device=device) for device in devices]
    return to_bytes(ArrayPickler(Placement(model_device)).serialize([tensors, tensors[-1].device]))


def restored_devices(data: bytes, model_device: str) -> list[str]:
    tensors, last_device = ArrayUnpickler(data, Placement(model_device)).load()
    assert torch.empty(1, device=last_device).device == tensors[-1].device
    return [str(tensor.device) for tensor in tensors]


def test_a_tensor_that_is_not_with_the_model_moves_only_if_it_must(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    devices = ["cpu", "cuda:0", "cuda:1"]

    data = machine.call(save_tensors, "cuda:0", devices)

    assert machine.call(restored_devices, data, "cuda:0") == devices
    assert machine.only(1).call(restored_devices, data, "cuda:0") == ["cpu", "cuda:0", "cuda:0"]
    assert machine.only().call(restored_devices, data, "cpu") == ["cpu", "cpu", "cpu"]


def save_generator() -> bytes:
    return to_bytes(ArrayPickler(Placement("cuda:1")).serialize(torch.Generator("cuda:1")))


def draw_from_generator(data: bytes, device: str) -> float:
    generator = ArrayUnpickler(data, Placement(device)).load()
    return float(torch.rand(1, device=device, generator=generator))


def test_a_generator_inside_an_object_follows_the_model(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)

    data = machine.call(save_generator)

    on_first_gpu = machine.only(0).call(draw_from_generator, data, "cuda:0")
    assert on_first_gpu == machine.call(draw_from_generator, data, "cuda:1")
    assert 0 <= machine.only().call(draw_from_generator, data, "cpu") < 1


def step_with_shards(kind: str, snapshot: bytes | None) -> tuple[bytes, int]:
    """Continue from a snapshot. Return the next one, and the optimizer's number of steps."""
    from torch.distributed.tensor import DeviceMesh, DTensor, Shard

    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    ones = torch.ones(2, 2, device=kind)
    sharded = DTensor.from_local(ones, DeviceMesh(kind, [0]), [Shard(0)], run_check=False)
    model = torch.nn.ParameterList([sharded])
    optimizer = torch.optim.AdamW(model.parameters())
    state = ScriptState(model, [], {"optimizer": optimizer})
    state.begin(facts={})

    state.restore(snapshot)
    model[0].grad = sharded.clone()
    optimizer.step()
    return to_bytes(state.capture()), int(optimizer.state[model[0]]["step"])


def test_sharded_state_follows_the_model_to_a_different_mesh(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda")

    snapshot, _ = machine.call(step_with_shards, "cuda", None)
    snapshot, _ = machine.only().call(step_with_shards, "cpu", snapshot)
    _, steps = machine.call(step_with_shards, "cuda", snapshot)

    assert steps == 3


def script_that_moves_its_model(options: dict[str, Any], stop: int | None = None) -> list[float]:
    model = torch.nn.Linear(2, 2)
    state: dict[str, Any] = {"on_gpu": 0, "on_cpu": 0}

    with comlad.join(model, state=state, **options) as run:
        for round in run:
            if round.number == stop:
                break
            model.cuda()
            state["on_gpu"] += torch.ones(2, device="cuda")
            state["on_cpu"] += torch.ones(2)
            model.weight.data += 1
            round.send(samples=1)
    return [float(value.mean()) for value in state.values()]


def test_nothing_moves_if_a_script_moves_its_model_in_the_loop(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda")

    with script_server(torch.nn.Linear(2, 2)) as options:
        machine.call(script_that_moves_its_model, options, stop=2)

        assert machine.call(script_that_moves_its_model, options) == [3, 3]
