"""Stock BatchNorm networks, compared with plain PyTorch."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.clients import new_client
from support.cluster import PATIENCE_S
from support.expected_errors import raises
from support.loopback import loopback_server
from support.overrides import with_assignments
from support.parity import compare_engines, run_simulated
from support.paths import SCRIPTS

from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad_device.connection.downloads import FinalModelRequest
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.torch

FILE = SCRIPTS / "torch_nets.py"
ROUNDS = 3
STEPS = 2
RATE = 0.1


@pytest.fixture(autouse=True)
def _images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Noisy images of three classes, sorted by class."""
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    patterns = rng.uniform(size=(3, 8, 8))
    labels = np.arange(3).repeat(180)
    features = (patterns[labels] + rng.normal(size=(len(labels), 8, 8)) / 2).astype(np.float32)
    np.savez("images.npz", features=features, labels=labels)


def prepared(*assignments: str, model: str = "deep_batch_norm") -> PreparedRun:
    problem = {"kind": "torch", "model": f"{FILE}:{model}", "device": "cpu"}
    tables = {
        "rounds": ROUNDS,
        "devices": {"count": 3, "deadline_s": PATIENCE_S},
        "problem": problem | {"data": "images.npz", "held_out": 0.25},
        "step": {"learning_rate": RATE},
    }
    return prepare(read_experiment(with_assignments(tables, assignments), Path.cwd()))


def module_with(state: Any) -> Any:
    import torch
    from support.scripts import torch_nets

    module = torch_nets.deep_batch_norm()
    module.load_state_dict({name: torch.tensor(array) for name, array in state.items()})
    return module


def saved_state(directory: str) -> Any:
    from safetensors.numpy import load_file

    return load_file(f"{directory}/model.safetensors")


def fedavg_by_hand(run: PreparedRun) -> Any:
    import torch

    state = run.objective.named_arrays(run.initial_model())
    features, labels = (torch.tensor(run.data.train[name]) for name in ("features", "labels"))
    for _ in range(ROUNDS):
        states = []
        for x, y in zip(features[:, None].split(run.sizes), labels.split(run.sizes), strict=True):
            module = module_with(state)
            optimizer = torch.optim.SGD(module.parameters(), RATE)
            for _ in range(STEPS):
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(module(x), y).backward()
                optimizer.step()
            states.append(module.state_dict())
        state = {k: np.average([s[k].numpy() for s in states], 0, run.sizes) for k in state}
    return state


def test_equals_fedavg_by_hand_and_reports_the_saved_model() -> None:
    import torch

    split = 'problem.split="dirichlet"', "problem.alpha=2"
    run = prepared(f"local.steps={STEPS}", 'problem.weights="samples"', *split)

    summary = run_simulated(run, Path("out"))

    assert min(run.sizes) < 128 < max(run.sizes)  # unequal, and above the default micro-batch
    saved = saved_state("out")
    assert saved["1.num_batches_tracked"] == ROUNDS * STEPS
    for name, expected in fedavg_by_hand(run).items():
        # The float32 rounding differences depend on the CPU; we have seen up to 1.2e-5.
        np.testing.assert_allclose(saved[name], expected, atol=3e-5, err_msg=name)
    module = module_with(saved).eval()
    test = run.data.held_out
    singly = [int(module(torch.tensor(x)[None, None]).argmax()) for x in test["features"]]
    assert summary["accuracy"] == np.mean(singly == test["labels"]) > 0.6


@pytest.mark.parametrize(
    "settings",
    [
        ('local={steps=2, optimizer={kind="adamw", learning_rate=0.01}}', "downlink.bits=4"),
        ("coding.load=2", "devices.byzantine=1", 'attack.kind="label-flip"'),
    ],
)
def test_loopback_gives_the_results_of_the_simulation(settings: tuple[str, ...]) -> None:
    run = prepared("sampling.batch_size=8", *settings)

    compare_engines(run, Path(), 2)

    assert np.load("networked/buffers.npy").tolist() == np.load("simulated/buffers.npy").tolist()


@pytest.mark.parametrize(
    ("model", "settings"),
    [
        ("lazy_batch_norm", ()),
        ("batch_norm", ('coding={kind="draco-repetition", load=3}', "devices.tolerate=1")),
        ("batch_norm", ('estimator.kind="byz-dm21"',)),  # computes two gradients per round
    ],
)
def test_each_round_counts_one_batch(model: str, settings: tuple[str, ...]) -> None:
    run = prepared(*settings, model=model)

    summary = run_simulated(run, Path("out"))

    assert run.initial_buffers().tolist() == [0, 1, 0]  # mean, variance and batches
    assert np.load("out/buffers.npy")[-1] == ROUNDS
    assert not summary.get("decode_failed")


def test_start_from_continues_with_the_saved_buffers() -> None:
    first = run_simulated(prepared(), Path("first"))

    second = run_simulated(prepared('start_from="first"'), Path("second"))

    assert second["loss"]["initial"] == first["loss"]["final"]
    assert second["model_sha256"] == run_simulated(prepared("rounds=6"), Path("6"))["model_sha256"]
    Path("first/buffers.npy").unlink()
    with raises("missing", "start_from"):
        prepared('start_from="first"')


def test_audits_need_group_norm() -> None:
    with pytest.raises(ConfigError, match=r"BatchNorm statistics .* use GroupNorm"):
        prepared("audit={}")

    assert run_simulated(prepared("audit={}", model="group_norm"), Path("out"))["rounds"] >= ROUNDS


def test_the_best_model_and_a_device_s_copy_include_the_buffers(tmp_path: Path) -> None:
    run = prepared('evaluation.minimize="loss"')

    with loopback_server(run, tmp_path) as server:
        final = FinalModelRequest(tmp_path / "saved")
        client = new_client(server.address, (0, 1, 2), code=(FILE.parent,), final=final)
        server.run(client).result(PATIENCE_S)
        assert server.finish()["best"]["rounds"] == ROUNDS

    assert not np.array_equal(np.load("out/buffers.npy"), run.initial_buffers())
    for file in ("model.npy", "buffers.npy", "model.safetensors"):
        for directory in ("saved", "out/best"):
            assert Path(directory, file).read_bytes() == Path("out", file).read_bytes()
