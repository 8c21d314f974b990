"""The final file, loaded into a fresh model, reproduces the last metric that a script reported.

The script runs in this process, so that PyTorch is imported only once.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support.cluster import Server, serving

import comlad
from comlad.errors import ConfigError

torch = pytest.importorskip("torch")
load_file = pytest.importorskip("safetensors.torch").load_file
nn = torch.nn
pytestmark = [pytest.mark.integration, pytest.mark.torch]

FEATURES = 3 * torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
LABELS = FEATURES.argmax(1)


def new_network(seed: int, frozen_seed: int = 0) -> Any:
    """A network with a frozen layer, tied weights, running statistics and a constant buffer."""
    torch.manual_seed(frozen_seed)
    frozen = nn.Linear(4, 4).requires_grad_(False)
    torch.manual_seed(seed)
    network = nn.Sequential(frozen, nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 4))
    network[3].weight = network[2].weight
    network.register_buffer("scale", 1 + torch.rand(4))
    return network


def loss_of(network: Any) -> Any:
    features = (FEATURES / network.scale).to(network.scale.dtype)
    return nn.functional.cross_entropy(network(features).float(), LABELS)


def score(network: Any) -> dict[str, float]:
    return {"loss": loss_of(network.eval()).item()}


def parameters_and_buffers(network: Any) -> dict[str, Any]:
    return dict(network.named_parameters(remove_duplicate=False)) | dict(network.named_buffers())


# Each function returns the argument of `comlad.join`, with the names of the network's `state_dict`.
WITH_FROZEN_TENSORS: dict[str, Callable[[Any], Any]] = {
    "module": lambda network: network,
    "bfloat16": lambda network: network.bfloat16(),
    "compiled": lambda network: torch.compile(network, backend="eager"),
    "modules": lambda network: {**dict(network.named_children()), "scale": network.scale},
    "parameters": parameters_and_buffers,
    "modules-and-parameters": lambda network: {
        **dict(network[0].named_parameters(prefix="0")),
        **dict(network[1:].named_children()),
        "scale": network.scale,
    },
}
WAYS = WITH_FROZEN_TENSORS | {
    "state-dict": lambda network: network.state_dict(),
    "numpy": lambda network: {
        name: tensor.numpy() for name, tensor in network.state_dict().items() if name != "3.weight"
    },
}


@pytest.fixture(autouse=True)
def _with_own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@contextmanager
def server_for(initial: Any, directory: Path, **options: Any) -> Iterator[Server]:
    comlad.save_initial(initial, directory / "initial.safetensors", **options)
    tables = {
        "name": "saved",
        "rounds": 3,
        "preset": "fedavg",
        "devices": {"count": 1},
        "problem": {"kind": "script", "initial": "initial.safetensors"},
        # Both make the server's model differ from the weights that the device has trained.
        "step": {"weight_decay": 0.01},
        "compressor": {"kind": "random-sparsification", "keep": 0.5},
    }
    with serving(tables, directory) as server:
        yield server


def train(
    network: Any,
    model: Any,
    server: Server,
    after_join: Callable[[], object] = lambda: None,
    **options: Any,
) -> None:
    """Train `network`, whose tensors are those of `model`."""
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    with comlad.join(
        model, evaluate=lambda _: score(network), server=server.address, device=0, **options
    ) as run:
        after_join()
        for round in run:
            optimizer.zero_grad()
            loss_of(network.train()).backward()
            optimizer.step()
            round.send(samples=len(LABELS))


@pytest.mark.parametrize("way", WAYS)
def test_the_final_file_reproduces_the_last_metric(way: str, tmp_path: Path) -> None:
    network = new_network(seed=1)
    with server_for(WAYS[way](new_network(seed=0)), tmp_path) as server:
        train(network, WAYS[way](network), server)
        reported = server.finish()["sites"]["metrics"]["loss"]

    fresh = new_network(seed=2, frozen_seed=2).to(network.scale.dtype)
    saved = load_file(tmp_path / "out/model.safetensors")
    fresh.load_state_dict(saved, strict=way != "numpy")  # that dict lists the tied weight once

    assert score(fresh)["loss"] == reported
    # Tied names must agree, or the result would depend on the order of loading.
    assert saved["2.weight"].to(network.scale.dtype).equal(fresh[3].weight)
    if way in WITH_FROZEN_TENSORS:  # the server's weight decay must not reach them
        assert fresh[0].weight.equal(new_network(seed=0)[0].weight.to(network.scale.dtype))


@pytest.mark.parametrize("way", ["module", "parameters"])
def test_a_device_with_different_frozen_tensors_is_refused_until_it_seeds_them(
    way: str, tmp_path: Path
) -> None:
    unseeded = new_network(seed=1, frozen_seed=1)
    seeded = new_network(seed=1)

    with server_for(WAYS[way](new_network(seed=0)), tmp_path) as server:
        with pytest.raises(ConfigError, match=r"frozen tensors differ.*'0\.weight'.*manual_seed"):
            train(unseeded, WAYS[way](unseeded), server)
        train(seeded, WAYS[way](seeded), server)

        assert server.finish()["sites"]["metrics"]["loss"] == score(seeded)["loss"]


def test_a_late_buffer_is_refused(tmp_path: Path) -> None:
    network = new_network(seed=0)

    with server_for(network, tmp_path) as server, pytest.raises(ConfigError, match="'scale'"):
        train(network, network, server, after_join=lambda: network.scale.fill_(300))


def test_local_tensors_may_differ_and_may_be_set_late(tmp_path: Path) -> None:
    network = new_network(seed=1, frozen_seed=1)

    with server_for(new_network(seed=0), tmp_path) as server:
        train(network, network, server, lambda: network.scale.fill_(3), keep_local=["0.*", "scale"])
        server.finish()

    assert (network.scale == 3).all()


def test_an_unused_frozen_copy_may_differ_and_keeps_no_hook(tmp_path: Path) -> None:
    def with_copy(network: Any) -> dict[str, Any]:
        original = nn.Linear(4, 4).requires_grad_(False)
        original.load_state_dict(network[3].state_dict())
        return {"network": network, "original_module": original}

    model = with_copy(new_network(seed=1))

    with server_for(with_copy(new_network(seed=0)), tmp_path) as server:
        with comlad.join(model, server=server.address, device=0) as run:
            for round in run:
                model["network"][2].bias.data += 1
                round.send(samples=1)
            model["original_module"](FEATURES)
        server.finish()
