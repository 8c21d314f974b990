"""Training scripts on a GPU: their results, their copies, their scores and their generators."""

import sys
from pathlib import Path
from typing import Any

import pytest
from support.gpus.copies import counting_copies
from support.gpus.machine import Machine
from support.gpus.servers import script_server

import comlad
from comlad_device.script._scores import Scores
from comlad_device.script.model.side_effects import without_side_effects

torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.torch, pytest.mark.long]


def final_weights(device: str, preset: str, dtype: Any) -> list[Any]:
    """Train with a restart. The steps are exact, so all hardware must agree on every bit."""

    def build() -> Any:
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
        return model.to(dtype)

    def script(options: dict[str, Any], stop: int | None) -> Any:
        model = build().to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=2**-4, momentum=0.5)
        with comlad.join(model, state={"optimizer": optimizer}, **options) as run:
            for round in run:
                if round.number == stop:
                    break
                torch.manual_seed(round.seed + round.subsets[0])
                for parameter in model.parameters():
                    parameter.grad = torch.randint(-4, 5, parameter.shape).to(parameter)
                optimizer.step()
                model[1].running_mean += 1
                round.send(samples=1)
        return model

    with script_server(build(), {"preset": preset, "rounds": 4}, keep_local=["0.bias"]) as options:
        script(options, stop=2)
        model = script(options, stop=None)
    assert not model[0].weight.cpu().equal(build()[0].weight)
    return [tensor.tolist() for tensor in model.state_dict().values()]


@pytest.mark.parametrize(
    ("kind", "preset", "dtype"),
    [
        ("cuda", "fedavg", torch.bfloat16),
        ("cuda", "low-bandwidth", torch.float32),
        ("cuda", "sparseloco", torch.float32),
        ("mps", "diloco", torch.float16),
    ],
)
def test_trains_the_same_model_as_on_the_cpu(
    tmp_path: Path, kind: str, preset: str, dtype: Any
) -> None:
    machine = Machine.create(tmp_path, kind)

    on_gpu = machine.call(final_weights, kind, preset, dtype)

    assert on_gpu == machine.call(final_weights, "cpu", preset, dtype)


def models_copied_per_round(dtype: Any, has_state: bool) -> tuple[float, float]:
    model = torch.nn.Linear(256, 256, device="cuda", dtype=dtype)
    optimizer = torch.optim.AdamW(model.parameters())
    state = {"optimizer": optimizer} if has_state else None

    def train(round: Any) -> None:
        model.weight.grad = torch.ones_like(model.weight)
        optimizer.step()
        round.report({"local/loss": 0})
        round.send(samples=1)

    with script_server(model) as options, comlad.join(model, state=state, **options) as run:
        train(next(run))
        round = next(run)
        with counting_copies() as copies:
            train(round)
            next(run)
    return copies.uploaded / model.weight.nbytes, copies.downloaded / model.weight.nbytes


@pytest.mark.parametrize(
    ("dtype", "has_state", "downloads"),
    [(torch.float32, False, 1), (torch.bfloat16, False, 1), (torch.float32, True, 3)],
)
def test_copies_only_the_model_and_the_state(
    tmp_path: Path, dtype: Any, has_state: bool, downloads: int
) -> None:
    copies = Machine.create(tmp_path, "cuda").call(models_copied_per_round, dtype, has_state)

    # AdamW has two moments. The bias adds 0.4%.
    assert copies == pytest.approx((1, downloads), rel=0.01)


def changes_that_leave_a_score(kind: str) -> list[str]:
    def set_weights(*values: float) -> Any:
        return lambda model: model.weight.data.copy_(torch.tensor(values))

    changes = {
        "nothing": lambda _: None,
        "move": lambda model: model.to("cpu" if model.bias.device.type == kind else kind),
        "widen": lambda model: model.float(),
        "swap": set_weights(1.25, 1.5, 1.75),
        "opposite steps": set_weights(1.625, 1.125, 1.75),
        "negate": set_weights(-1.5, -1.25, 1.75),
    }
    unnoticed = []
    for device in (kind, "cpu"):
        for name, change in changes.items():
            model = torch.nn.Linear(3, 1, device=device, dtype=torch.float16)
            set_weights(1.5, 1.25, 1.75)(model)
            scores = Scores(model, keep_local=[], evaluate=None, warn=print)
            scores.loaded(is_global=True)
            change(model)
            scores.report({"loss": 1})
            if "loss" in scores.take():
                unnoticed.append(name)
    return unnoticed


@pytest.mark.parametrize("kind", ["cuda", "mps"])
def test_a_report_is_a_score_only_while_the_values_are_unchanged(tmp_path: Path, kind: str) -> None:
    unnoticed = Machine.create(tmp_path, kind).call(changes_that_leave_a_score, kind)

    assert unnoticed == 2 * ["nothing", "move", "widen"]


def draws(devices: list[str], evaluation: str, is_first_use: bool) -> list[float]:
    def draw() -> list[float]:
        return [float(torch.rand(1, device=device)) for device in devices]

    torch.manual_seed(1)
    if not is_first_use:
        draw()
    if evaluation:
        with without_side_effects(torch.nn.Linear(1, 1), keep_local=[]):
            draw() if evaluation == "draws" else torch.manual_seed(0)
    return draw()


@pytest.mark.parametrize("is_first_use", [False, True])
@pytest.mark.parametrize("devices", [["cuda:0", "cuda:1"], ["mps"]])
def test_evaluation_leaves_the_generators_alone(
    tmp_path: Path, devices: list[str], is_first_use: bool
) -> None:
    machine = Machine.create(tmp_path, torch.device(devices[0]).type, len(devices))

    expected = machine.call(draws, devices, "", is_first_use)

    assert machine.call(draws, devices, "draws", is_first_use) == expected
    assert machine.call(draws, devices, "seeds", is_first_use) == expected


def test_evaluation_on_the_cpu_does_not_start_cuda(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda")

    machine.call(draws, ["cpu"], "seeds", is_first_use=True)

    assert machine.gpu_users() == []


CHECKED_SCRIPT = """
import torch, comlad
from torch import nn

torch.manual_seed(0)
features = [nn.Conv2d(1, 16, 3), nn.ReLU(), nn.Conv2d(16, 16, 3), nn.ReLU()]
model = nn.Sequential(*features, nn.Flatten(), nn.Linear(256, 10)).cuda()
optimizer = torch.optim.Adam(model.parameters())
with comlad.join(model, state={state}) as run:
    for round in run:
        torch.manual_seed(round.seed)
        {setting}
        for _ in range(3):
            labels = torch.randint(10, (16,), device="cuda")
            images = torch.randn(16, 1, 8, 8, device="cuda")
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
        round.send(samples=1)
"""
SAVED = "{'optimizer': optimizer}"
NOISY = "torch.use_deterministic_algorithms(False)"  # as if a kernel had no deterministic variant


@pytest.mark.parametrize(
    ("state", "setting", "verdicts"),
    [
        (SAVED, "", ["ok a restarted script sends the same updates, within 0%\n"]),
        (SAVED, NOISY, ["ok", "skipped"]),
        ("None", NOISY, ["FAILED"]),
    ],
)
def test_check_blames_forgotten_state_but_not_noise(
    tmp_path: Path, state: str, setting: str, verdicts: list[str]
) -> None:
    machine = Machine.create(tmp_path, "cuda", is_noisy=True).with_variables({"COLUMNS": "400"})
    (tmp_path / "train.py").write_text(CHECKED_SCRIPT.format(state=state, setting=setting), "utf-8")

    output = machine.comlad("check", "--", sys.executable, "train.py", check=False).stdout

    [line] = [line for line in output.splitlines() if line.startswith("  restart ")]
    verdict = " ".join(line.split()[1:]) + "\n"
    assert verdict.startswith(tuple(verdicts))
