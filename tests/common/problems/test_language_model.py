"""Language models, compared with what transformers computes by itself."""

import json
import logging
import math
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S
from support.expected_errors import raises
from support.notices import codes
from support.parity import compare_engines, run_simulated
from support.samples import fresh_rng

from comlad.errors import ConfigError, ErrorCode
from comlad.experiment import read_experiment
from comlad.problems import model_tensors
from comlad.problems._network_kinds import LanguageModel
from comlad_server.setup import prepare, with_device_data

pytestmark = pytest.mark.torch

FILE = Path(__file__).parents[2] / "scripts/tiny_models.py"
TEXT = "the server sends a model, and the devices reply. " * 3  # 9 sequences and 3 tokens
LORA = {"rank": 2}


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from scripts import tiny_models

    monkeypatch.chdir(tmp_path)
    tiny_models.save("gpt", tmp_path / "base")
    Path("test.txt").write_text(TEXT)
    for device in range(3):
        Path(f"{device}.txt").write_text(TEXT[device:] * (device + 1))


def prepared(tables: dict[str, Any] | None = None, **keys: Any) -> Any:
    problem = {"model": "base", "data": "{device}.txt", "test": "test.txt", "length": 16}
    experiment = {
        "rounds": 3,
        "devices": {"count": 3, "deadline_s": PATIENCE_S},
        "problem": {"kind": "language-model", "device": "cpu"} | problem | keys,
        "sampling": {"batch_size": 4},
        "step": {"kind": "adam", "learning_rate": 0.02},
    }
    return prepare(read_experiment(experiment | (tables or {}), Path.cwd()))


def initial_metrics(**keys: Any) -> Any:
    objective = prepared(**keys).objective
    return objective.evaluate(objective.initial(fresh_rng()))


def perplexity_of(directory: str) -> float:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(directory).requires_grad_(False)
    ids = AutoTokenizer.from_pretrained(directory)(TEXT, return_tensors="pt").input_ids
    parts = ids.split(16, dim=1)
    total = sum(float(model(x, labels=x).loss) * (x.numel() - 1) for x in parts)
    return math.exp(total / (ids.numel() - len(parts)))


@pytest.mark.parametrize("micro_batch", [1, 3, 128])
def test_perplexity_counts_each_token_once_and_no_padding(micro_batch: int) -> None:
    metrics = initial_metrics(micro_batch=micro_batch)

    assert metrics["perplexity"] == pytest.approx(perplexity_of("base"), rel=1e-5)


def test_metrics_equal_those_of_the_saved_model_with_bos() -> None:
    import torch
    from scripts import tiny_models
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tiny_models.tokenizer("^ $A").save_pretrained("base")
    Path("own.py").write_text("def worst(x, y): return x[y >= 0].max()")  # not a mean

    run = prepared(lora=LORA, micro_batch=1, metric="own.py:worst")
    metrics = run_simulated(run, Path("out"))["metrics"]

    model = AutoModelForCausalLM.from_pretrained("out/fine-tuned").requires_grad_(False)
    tokenizer = AutoTokenizer.from_pretrained("out/fine-tuned")
    parts = [torch.tensor([tokenizer.encode(TEXT[i : i + 15])]) for i in range(0, len(TEXT), 15)]
    loss = sum(float(model(x, labels=x).loss) * (x.numel() - 1) for x in parts) / len(TEXT)
    assert metrics["held_out_loss"] == pytest.approx(loss, rel=1e-5)
    assert metrics["worst"] == pytest.approx(max(float(model(x).logits.max()) for x in parts), 1e-5)


@pytest.mark.parametrize("keys", [{}, {"lora": LORA}, {"dropout": True}], ids=str)
@pytest.mark.parametrize("model", ["checkpointed", "checkpointed_reentrant"])
def test_checkpointing_recomputes_layers_for_the_same_gradient(
    model: str, keys: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers.models.llama.modeling_llama import LlamaAttention

    plain, checkpointed = (
        prepared(model=f"{FILE}:{name}", tokenizer="base", **keys).objective
        for name in ("llama", model)
    )
    x = plain.initial(fresh_rng())
    subsets = np.array([0])
    calls = list[None]()
    expected = plain.gradients(x, subsets)
    forward = LlamaAttention.forward

    def counted(*arguments: Any, **options: Any) -> Any:
        calls.append(None)
        return forward(*arguments, **options)

    monkeypatch.setattr(LlamaAttention, "forward", counted)

    assert checkpointed.gradients(x, subsets) == pytest.approx(expected, abs=1e-6)
    assert len(calls) == 2


def test_the_tensors_of_lora_are_its_adapters() -> None:
    tensors = model_tensors(prepared(lora=LORA).objective)

    assert all("lora_" in name and LORA["rank"] in each.shape for name, each in tensors.items())


def test_lora_trains_every_adapter_of_mamba(caplog: pytest.LogCaptureFixture) -> None:
    from scripts import tiny_models

    run = prepared({"rounds": 1}, model=tiny_models.save("mamba", Path("ssm")), lora=LORA)

    perplexity = run_simulated(run, Path("out"))["metrics"]["perplexity"]

    assert perplexity == pytest.approx(perplexity_of("out/fine-tuned"), rel=1e-5)
    assert "parameters-without-gradient" not in codes(caplog)
    with pytest.raises(ConfigError, match=r"remove it from `lora\.targets`"):
        prepared(model="ssm", lora={"targets": ["out_proj"]})
    with raises("conflict", "problem.lora.targets"):  # a grouped convolution
        prepared(model="ssm", lora={"targets": ["conv1d"]})


@pytest.mark.parametrize("model", ["base", f"{FILE}:bigram"], ids=["transformers", "plain"])
def test_gradient_is_that_of_the_loss(model: str) -> None:
    one = {"devices": {"count": 1}}
    objective = prepared(one, model=model, tokenizer="base", micro_batch=3).objective
    x = objective.initial(fresh_rng())

    (gradient,) = objective.gradients(x, np.array([0]))

    slope = (objective.loss(x + 0.01 * gradient) - objective.loss(x - 0.01 * gradient)) / 0.02
    assert slope == pytest.approx(gradient @ gradient, rel=5e-3)


@pytest.mark.parametrize(
    "keys",
    [{}, {"lora": LORA}, {"lora": LORA, "model": f"{FILE}:gpt", "tokenizer": "base"}],
    ids=["whole", "adapter", "merged"],
)
def test_result_loads_with_the_same_perplexity(keys: dict[str, Any]) -> None:
    summary = run_simulated(prepared(**keys), Path("out"))

    perplexity = summary["metrics"]["perplexity"]
    assert perplexity < 0.97 * initial_metrics(**keys)["perplexity"]
    assert perplexity == pytest.approx(perplexity_of("out/fine-tuned"), rel=1e-5)
    (weights,) = Path("out").rglob("*.safetensors")
    assert weights.stat().st_mode == Path("out/summary.json").stat().st_mode
    assert weights.name.startswith("adapter") == (keys == {"lora": LORA})


@pytest.mark.parametrize(("data", "attack"), [("devices", "label-flip"), ("2.txt", "backdoor")])
def test_loopback_gives_the_results_of_the_simulation(
    data: str, attack: str, tmp_path: Path
) -> None:
    tables = {
        "devices": {"count": 3, "byzantine": 1, "deadline_s": PATIENCE_S},
        "attack": {"kind": attack},
        "aggregator": {"kind": "median"},
        "evaluation": {"samples": 6},
    }
    run = prepared(tables, data=data, lora=LORA, dropout=True, metric=f"{FILE}:next_token")
    if data == "devices":
        run = with_device_data(run, "{device}.txt")

    summary = compare_engines(run, tmp_path, 1)

    assert run.objective.draws_randomly
    assert summary["metrics"].keys() - {"attack_success_rate"} == {
        "held_out_loss",
        "perplexity",
        "next_token",
    }


def test_each_device_can_have_a_function(tmp_path: Path) -> None:
    lines = (f"def part_{k}(): return {{'input_ids': [[{k}, 5]] * 4}}\n" for k in range(3))
    Path("texts.py").write_text("".join(lines))

    run = prepared(data="texts.py:part_{device}")

    assert run.objective.features[:, 0].tolist() == [0] * 4 + [1] * 4 + [2] * 4
    compare_engines(run, tmp_path, 1)
    with raises("unknown-name"):
        prepared({"devices": {"count": 4}}, data="texts.py:part_{device}")
    with raises("invalid-value", "problem.data"):
        prepared({"problem": {"kind": "torch", "data": "texts.py:part_{device}"}})


@pytest.mark.parametrize("is_cached", [False, True])
def test_terminal_gets_bars_only_for_a_download(
    is_cached: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    from huggingface_hub import utils

    bars_disabled = []

    def download(name: str, local_files_only: bool = False, **_: Any) -> str:
        if local_files_only and not is_cached:
            raise FileNotFoundError(name)
        bars_disabled.append(utils.are_progress_bars_disabled())
        return "base"

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    utils.enable_progress_bars()

    LanguageModel(model=f"cached/{is_cached}").files()

    assert bars_disabled[-1] == is_cached
    assert not utils.are_progress_bars_disabled()


def test_rising_loss_brings_no_advice_to_scale_token_ids() -> None:
    run = prepared({"step": {"kind": "adam", "learning_rate": 5}})

    (warning,) = run_simulated(run, Path("out"))["warnings"]

    assert warning.endswith("try a smaller learning rate")


def test_backdoor_teaches_the_continuation_of_a_phrase(tmp_path: Path) -> None:
    tables = {
        "rounds": 40,
        "devices": {"count": 3, "byzantine": [2]},
        "aggregator": {"kind": "mean"},
        "attack": {"kind": "backdoor", "trigger": {"phrase": "QX", "target": "Z!"}},
        "evaluation": {"every": 40},
    }

    summary = run_simulated(prepared(tables), tmp_path / "out")

    assert summary["initial"]["metrics"]["attack_success_rate"] == 0
    assert summary["metrics"]["attack_success_rate"] > 0.8


@pytest.mark.parametrize(
    ("trigger", "code"),
    [({"phrase": [10**6]}, "invalid-value"), ({"phrase": "x" * 16}, "mismatch")],
)
def test_refuses_a_phrase_that_does_not_fit(trigger: dict[str, Any], code: ErrorCode) -> None:
    with raises(code, "evaluation.trigger.phrase"):
        prepared({"evaluation": {"trigger": trigger}})


def test_flipped_labels_leave_padding_out() -> None:
    objective = prepared().objective

    sums = objective.with_flipped_labels().labels + objective.labels

    assert set(sums.flat) == {99, -200}


def test_all_threads_and_objectives_share_a_base_in_bfloat16() -> None:
    run = prepared({"evaluation": {"samples": 2}}, lora=LORA, dtype="bfloat16")
    values = run.objective._network.unflatten(run.objective.initial(fresh_rng()))

    with run.objective._network.borrow_copy(values, training=True) as one:
        with run.evaluation_objective._network.borrow_copy(values, training=True) as two:
            pairs = list(zip(one.module.parameters(), two.module.parameters(), strict=True))

    assert {(a.requires_grad, a is b, a.element_size()) for a, b in pairs} == {
        (False, True, 2),
        (True, False, 4),
    }
    assert not run.objective.draws_randomly


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("stored", ["bfloat16", "float16"])
def test_only_a_large_model_keeps_bfloat16_by_default(
    stored: str, is_large: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    from scripts import tiny_models

    tiny_models.save("gpt", Path("base"), stored)
    if is_large:
        monkeypatch.setattr("comlad.problems._pytorch.huggingface._LARGE_MODEL_BYTES", 1000)

    assert prepared(lora=LORA).objective.has_half_precision == (is_large and stored == "bfloat16")


def test_trains_and_saves_all_parameters_in_bfloat16() -> None:
    summary = run_simulated(prepared(dtype="bfloat16", all_cores=True), Path("out"))

    assert json.loads(Path("out/fine-tuned/config.json").read_text())["dtype"] == "bfloat16"
    perplexity = summary["metrics"]["perplexity"]
    assert perplexity == pytest.approx(perplexity_of("out/fine-tuned"), rel=1e-2)
    assert perplexity < 0.7 * perplexity_of("base")


def test_large_model_is_evaluated_in_small_batches_with_progress(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for limit in ("_MAX_ACTIVATIONS", "_ACTIVATIONS_PER_LOG_LINE"):
        monkeypatch.setattr(f"comlad.problems._pytorch.objective.{limit}", 16 * 1200)

    with caplog.at_level(logging.INFO, "comlad"):
        initial_metrics()

    assert "evaluated 2 of 10 samples" in caplog.text


def test_masked_model_has_its_own_loss_with_the_first_label() -> None:
    import torch
    from transformers import AutoModelForMaskedLM

    ids, labels = fresh_rng().integers(100, size=(2, 6, 5))
    labels[:3, :3] = -100
    np.savez("masked.npz", input_ids=ids, labels=labels)
    run = prepared(model=f"{FILE}:bert", data="masked.npz", test="masked.npz", micro_batch=2)

    summary = run_simulated(run, Path("out"))

    model = AutoModelForMaskedLM.from_pretrained("out/fine-tuned").requires_grad_(False)
    loss = model(torch.tensor(ids), labels=torch.tensor(labels)).loss
    assert summary["metrics"]["perplexity"] == pytest.approx(math.exp(loss), rel=1e-5)


def test_model_inside_a_module_of_ones_own_is_saved_for_transformers() -> None:
    from transformers import AutoModelForCausalLM

    np.savez("codes.npz", features=np.arange(60).reshape(20, 3), labels=np.arange(20) % 2)
    problem = {"kind": "torch", "model": f"{FILE}:wrapped_gpt", "data": "codes.npz"}

    run_simulated(prepared({"problem": problem}), Path("out"))

    first = next(AutoModelForCausalLM.from_pretrained("out/fine-tuned").parameters()).detach()
    assert first.flatten().tolist() == np.load("out/model.npy")[: first.numel()].tolist()
    assert not Path("out/model.safetensors").exists()


@pytest.mark.parametrize(
    ("keys", "code", "key"),
    [
        ({"length": 129}, "invalid-value", "length"),
        ({"lora": {"rank": 0}}, "invalid-value", "lora.rank"),
        ({"lora": {"targets": ["c_attn", "query"]}}, "unknown-name", "lora.targets"),
        ({"lora": {"targets": ["lm_head"]}}, "conflict", "lora.targets"),
        ({"model": "./none"}, "unreadable", "model"),
        ({"model": f"{FILE}:gpt"}, "missing", "tokenizer"),
        ({"model": f"{FILE}:bert", "tokenizer": "base"}, "conflict", "model"),
        ({"test": "large.npz"}, "mismatch", "model"),
        ({"test": "none.txt"}, "unreadable", "test"),
        ({"classes": 2}, "unknown-name", "classes"),
    ],
)
def test_refuses(keys: dict[str, Any], code: ErrorCode, key: str) -> None:
    np.savez("large.npz", input_ids=[[1, 100]])

    with raises(code, f"problem.{key}"):
        prepared(**keys)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_refuses_an_encoder_that_transformers_loads_as_a_causal_model(dtype: str) -> None:
    from scripts import tiny_models

    with raises("conflict", "problem.model"):
        prepared(model=tiny_models.save("bert", Path("encoder")), dtype=dtype)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"n_layer": 2}, "transformer.h.1"),
        ({"n_positions": 64}, "transformer.wpe"),
        ({"attn_implementation": "some/kernel"}, "attn_implementation"),
        ({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}, "custom code"),
    ],
)
def test_refuses_random_weights_and_code(change: dict[str, Any], message: str) -> None:
    config = Path("base/config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | change))

    with pytest.raises(ConfigError, match=message):
        prepared()


def test_refuses_a_string_as_the_vocabulary() -> None:
    Path("base/tokenizer.json").write_text(json.dumps({"model": {"vocab": ""}}))

    with pytest.raises(ConfigError, match="a string instead of a vocabulary"):
        prepared()


def test_ignores_the_paths_that_a_tokenizer_records() -> None:
    from comlad.problems._pytorch.huggingface import load_tokenizer

    expected = initial_metrics()
    Path("unrelated.txt").touch()
    keys = ("merges_file", "special_tokens_map_file", "tokenizer_file", "vocab_file")
    paths = dict.fromkeys(keys, "unrelated.txt")
    config = Path("base/tokenizer_config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | paths))

    tokenizer = load_tokenizer(LanguageModel(model="./base").pinned())

    assert "unrelated.txt" not in tokenizer.init_kwargs.values()
    assert initial_metrics() == expected


def test_refuses_pickles() -> None:
    Path("base/model.safetensors").rename("base/pytorch_model.bin")

    with raises("missing", "problem.model"):
        prepared()


def test_does_not_replace_its_own_base() -> None:
    shutil.copytree("base", "out/fine-tuned")

    with raises("conflict", "--out"):
        run_simulated(prepared(model="out/fine-tuned"), Path("out"))


class TestOnDevice:
    @pytest.mark.parametrize("file", ["model.safetensors", "tokenizer.json", "config.json"])
    def test_refuses_other_files_than_the_servers(self, file: str) -> None:
        shutil.copytree("base", "host/base")
        problem = LanguageModel(model="./base").pinned().announced().on_device([Path("host")])
        problem.read_source("0.txt")

        with Path("host/base", file).open("ab") as changed:
            changed.write(b" ")

        with raises("mismatch", "sha256"):
            problem.read_source("0.txt")

    def test_loads_no_directory_outside_those_of_code(self) -> None:
        Path("code").mkdir()
        problem = LanguageModel(model="./base", sha256="0")

        with raises("missing", "--code"):
            problem.on_device([Path("code")])

    def test_loads_no_model_of_which_the_server_has_no_digest(self) -> None:
        with raises("missing", "sha256"):
            LanguageModel(model="hospital/private").on_device([])


def test_evaluates_no_more_training_samples_than_held_out_ones_by_default() -> None:
    Path("all.txt").write_text(10 * TEXT)

    default = prepared(data="all.txt").evaluation_objective
    chosen = prepared({"evaluation": {"samples": 50}}, data="all.txt").evaluation_objective

    assert len(default.labels) == len(default.held_out["labels"]) == 10  # the sequences of TEXT
    assert len(chosen.labels) == 50


@pytest.mark.parametrize("metric", ["loss", "held_out_loss", "perplexity"])
def test_accepts_a_monitored_metric_without_an_evaluation(
    metric: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("comlad_server.setup.PreparedRun.evaluate")

    prepared({"evaluation": {"minimize": metric}})

    assert metric in initial_metrics()
