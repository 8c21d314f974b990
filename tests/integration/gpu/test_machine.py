"""The properties of GPUs and of the test helpers on which the other tests in this folder rely."""

import os
import pickle
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.gpus.copies import counting_copies
from support.gpus.machine import Machine
from support.gpus.servers import script_server
from support.systems import needs_posix

import comlad

torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.torch, pytest.mark.long]


def train_a_script(kind: str) -> list[float]:
    model = torch.nn.Linear(1, 1, bias=False, device=kind)
    torch.nn.init.zeros_(model.weight)

    with script_server(model) as options, comlad.join(model, **options) as run:
        for round in run:
            model.weight.data += 1
            round.send(samples=1)
    return list(model.weight.flatten().tolist())


@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_a_script_trains_on_a_gpu(tmp_path: Path, kind: str) -> None:
    machine = Machine.create(tmp_path, kind)

    assert machine.call(train_a_script, kind) == [3]  # each of three rounds adds 1


def count_copies(kind: str) -> dict[str, tuple[int, int]]:
    host = torch.ones(100)
    gpu = host.to(kind)
    actions = {
        "to": lambda: host.to(kind),
        "copy_ to": lambda: gpu.copy_(host),
        "tensor": lambda: torch.tensor(host.numpy(), device=kind),
        "as_tensor": lambda: torch.as_tensor(host.numpy(), device=kind),
        "cpu": gpu.cpu,
        "cpu in inference mode": torch.inference_mode()(gpu.cpu),
        "cpu in a pool": lambda: ThreadPoolExecutor().submit(gpu.cpu).result(),
        "copy_ from": lambda: host.copy_(gpu),
        "tolist": gpu.tolist,
        "pickle": lambda: pickle.dumps(gpu),
        "save": lambda: torch.save(gpu, "tensor.pt"),
        "no copy": lambda: gpu.clone().to(torch.float16),
    }

    counts = {}
    for name, action in actions.items():
        with counting_copies() as copies:
            action()
        counts[name] = (copies.uploaded, copies.downloaded)
    return counts


def test_counts_every_kind_of_copy(tmp_path: Path) -> None:
    counts = Machine.create(tmp_path, "cuda").call(count_copies, "cuda")

    uploads = ["to", "copy_ to", "tensor", "as_tensor"]
    downloads = ["cpu", "cpu in inference mode", "cpu in a pool", "copy_ from", "tolist"]
    downloads += ["pickle", "save"]
    expected = dict.fromkeys(uploads, (400, 0)) | dict.fromkeys(downloads, (0, 400))
    assert counts == expected | {"no copy": (0, 0)}


def test_logs_the_gpus_that_a_process_uses(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 4)

    machine.only(3, 2).python("import torch; torch.ones(1, device='cuda:1')")
    machine.only().python("import torch; assert not torch.cuda.is_available()")

    assert [user.gpus for user in machine.gpu_users()] == [[2]]


def works_in_a_fork() -> bool:
    if pid := os.fork():
        _, status = os.waitpid(pid, 0)
        return status == 0

    try:
        torch.ones(1, device="cuda")
    except RuntimeError:
        os._exit(1)
    os._exit(0)


def fork_before_and_after_starting_cuda() -> tuple[bool, bool]:
    torch.cuda.device_count()
    before = works_in_a_fork()
    torch.cuda.is_available()
    return before, works_in_a_fork()


@needs_posix("fork")
def test_a_fork_cannot_use_cuda_if_its_parent_has_started_it(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda")

    assert machine.call(fork_before_and_after_starting_cuda) == (True, False)


def is_convolution_repeatable() -> bool:
    layer = torch.nn.Conv2d(8, 8, 3, device="cuda")
    images = torch.randn(4, 8, 8, 8, device="cuda")
    torch.use_deterministic_algorithms(True)

    (first,) = torch.autograd.grad(layer(images).sum(), layer.weight)
    (second,) = torch.autograd.grad(layer(images).sum(), layer.weight)
    return bool(first.equal(second))


def test_deterministic_algorithms_remove_the_noise(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", is_noisy=True)

    assert machine.call(is_convolution_repeatable)
