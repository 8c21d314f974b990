"""Draw random experiments over all tables and keys. An experiment follows from its number.

Tables are drawn independently, each with values that are valid on their own, so some experiments
are refused.
"""

import copy
import random
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

Table = dict[str, Any]

MAX_DEVICES = 12
FEATURES = 12
NETWORK = """import torch


def net():
    layers = torch.nn.Linear(12, 8), torch.nn.ReLU(), torch.nn.Linear(8, 3)
    return torch.nn.Sequential(*layers)


def dropout():
    layers = torch.nn.Linear(12, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 3)
    return torch.nn.Sequential(*layers)
"""
LABELS = {
    "softmax-regression": "three",
    "torch": "three",
    "logistic-regression": "two",
    "ridge-regression": "number",
}
OPTIONAL = (
    *("coding", "sampling", "local", "preset", "estimator", "compressor", "aggregator"),
    *("downlink", "audit", "evaluation", "start_from"),
)


def write_data(home: Path) -> None:
    """Write three small datasets, and a module with PyTorch models."""
    rng = np.random.default_rng(0)
    mixing = rng.normal(size=(FEATURES, 3))
    header = ",".join([f"x{i}" for i in range(FEATURES)] + ["label"])
    rows = rng.normal(size=(360, FEATURES))
    scores = rows @ mixing
    labels = {"three": scores.argmax(1), "two": scores[:, 0] > 0, "number": scores[:, 0]}
    for name, column in labels.items():
        table = np.column_stack([2 * rows + 1, column])
        path = home / f"{name}-all.csv"
        np.savetxt(path, table, fmt="%.5g", delimiter=",", header=header, comments="")
    (home / "tiny_nets.py").write_text(NETWORK)


class Dice(random.Random):
    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def one(self, *values: Any) -> Any:
        return copy.deepcopy(self.choice(values))

    def some(self, probability: float, **choices: Sequence[Any]) -> Table:
        """Include each key with this probability, with one of its values."""
        return {key: self.one(*of) for key, of in choices.items() if self.chance(probability)}

    def component(self, kinds: Mapping[str, Table]) -> Table:
        """Draw a table with one of the kinds. Parameters that end in ! are required."""
        kind = self.choice(sorted(kinds))
        table = {"kind": kind}
        for key, values in kinds[kind].items():
            if key.endswith("!") or self.chance(0.4):
                table[key.rstrip("!")] = self.one(*values)
        return table


FLOATS = ["float64", "float32", "float16", "bfloat16"]
SPARSIFIERS: dict[str, Table] = {
    "random-sparsification": {
        "keep!": [0.1, 0.3, 0.7, 1.0, 3],
        "index": ["auto", "seeded", "common"],
        "dtype": FLOATS,
        "scaled": [False],
    },
    "top-k": {"keep!": [0.05, 0.3, 1, 5], "dtype": FLOATS, "chunk": [8, 16]},
    "round-robin": {"keep!": [0.05, 0.25, 0.5], "dtype": FLOATS},
}
QUANTIZERS: dict[str, Table] = {
    "chunk-quantization": {"bits": [1, 2, 4, 8], "chunk": [8, 64]},
    "identity": {"dtype": FLOATS},
    "natural": {},
    "qsgd": {"levels!": [1, 4, 100]},
    "scaled-sign": {},
    "stochastic-quantization": {},
    "terngrad": {},
}
STARTS: Table = {"start": ["warm", "cold"]}
ESTIMATORS: dict[str, Table] = {
    "byz-dasha-page": {"probability": [0.3]},
    "byz-dm21": {"eta": [0.5], **STARTS},
    "byz-vr-dm21": {"eta": [0.5], **STARTS},
    "byz-vr-marina": {"probability": [0.3]},
    "diana": {"rate": [0.2]},
    "ef14": {"decay": [0.8], "into": ["update", "model"]},
    "ef21": STARTS,
    "ef21-sgdm": STARTS,
    "momentum": {"momentum": [0.5], "biased": [True], **STARTS},
    "plain": {"biased": [True]},
    "rosdhb": {"momentum": [0.5]},
}
BIASED = ("top-k", "round-robin", "scaled-sign", "chunk-quantization")
ERROR_FEEDBACK = ("byz-dm21", "byz-vr-dm21", "ef14", "ef21", "ef21-sgdm")
AGGREGATORS: dict[str, Table] = {
    **{kind: {} for kind in ("bulyan", "caf", "faba", "meamed", "mean", "mean-of-senders")},
    **{kind: {} for kind in ("median", "phocas", "smea", "maximum-correntropy")},
    "centered-clipping": {"radius": [1.0], "iterations": [1]},
    "geometric-median": {"iterations": [5]},
    "krum": {"neighbors": ["n-f-1"]},
    "multi-krum": {"neighbors": ["n-f-1"], "select": [2]},
    "mda": {"exact": [False]},
    "monna": {"trusted!": [0]},
    "fltrust": {"trusted!": [0]},
    "norm-thresholding": {"beta": [0.3]},
    "trimmed-mean": {"trim": [1, 0.25]},
}
BEFORE: dict[str, Table] = {
    "arc": {},
    "bucketing": {},
    "clipping": {"limit!": ["median", 1.0]},
    "nnm": {},
}
ATTACKS: dict[str, Table] = {
    **{kind: {} for kind in ("constant", "foe", "gradient-ascent", "ipm", "label-flip", "lone")},
    **{kind: {} for kind in ("min-max", "min-sum", "norm-hiding", "opt-alie", "opt-ipm", "zero")},
    **{kind: {} for kind in ("oppose", "partial-corruption", "quantizer-range")},
    "alie": {"z": [1.5]},
    **{kind: {} for kind in ("backdoor", "bounded-backdoor", "distributed-backdoor")},
    **{kind: {} for kind in ("model-replacement", "opt-backdoor", "tolerance-backdoor")},
    "bit-flip": {"rate": [0.3]},
    "crash": {"since": [3]},
    "gaussian": {"relative": [False]},
    "mimic": {"warmup": [3]},
    "non-finite": {},
    "replay": {"delay": [2]},
    "shift": {"adapt": [True], "own": [1.0]},
    "sign-flip": {"factor": [-1000.0, -1.0]},
    "straggler": {"delay": [2]},
    "wrong-task": {"choose": ["next"]},
}
_SPARSE: Table = {"bits_per_parameter!": [1.0, 2.0], "decay": [0.8], "downlink_bits": [32]}
PRESETS: dict[str, Table] = {
    "low-bandwidth": {"bits_per_parameter": [0.3, 1.0]},
    "fedavg": {},
    "diloco": {"bits": [1, 4, 8, 16, 32]},
    "streaming-diloco": {"fragments": [2, 4], "bits": [4, 16, 32]},
    "sparseloco": _SPARSE,
    "robust-fine-tuning": _SPARSE,
}
SCHEDULES: Table = {
    "inverse_time": [0.05],
    "milestones": [[5]],
    "cosine": [True, 30],
    "warmup": [3],
}


def draw_problem(dice: Dice, count: int, has_torch: bool) -> Table:
    kinds = ["softmax-regression"] * 3 + ["logistic-regression", "ridge-regression"]
    kind = dice.one(
        *kinds, "quadratic", "least-squares", "linear-regression", *["torch"] * has_torch
    )
    if kind not in LABELS:
        if kind == "least-squares":
            return {"kind": kind, "dimension": 70, "samples": 4 * count}
        return {"kind": kind, "dimension": dice.one(5, 20, 70)}
    table = {"kind": kind}
    name = LABELS[kind]
    if kind == "torch":
        table["model"] = dice.one("./tiny_nets.py:net", "./tiny_nets.py:dropout")
    if kind != "ridge-regression":
        table |= dice.some(0.15, class_weights=["balanced"])
    table |= dice.some(0.25, weights=["samples"])
    splits = ["iid"] if name == "number" else ["iid", "label", "dirichlet", "similarity"]
    sizes = [[dice.randint(6, 22) for _ in range(count)]]
    table |= {"data": f"{name}-all.csv", **dice.some(0.5, split=splits)}
    table |= dice.some(0.08, weights=["scaled"])
    return table | dice.some(0.15, sizes=sizes, split_among=["all"], data_seed=[7], held_out=[0.1])


def draw_devices(dice: Dice, count: int, problem: Table) -> Table:
    table: Table = {"count": count}
    most = (count - 1) // 3
    if dice.chance(0.55):
        number = dice.randint(1, most)
        table["byzantine"] = dice.one(number, sorted(dice.sample(range(1, count), number)))
        if dice.chance(0.1):
            table |= {"byzantine": number, "redraw": True}
    if "byzantine" not in table or dice.chance(0.2):
        table |= dice.some(0.7, tolerate=[most, most, 0.3])
    table |= dice.some(
        0.15, quorum=[count - most, count // 2 + 1], per_round=[count - 1, count - 2]
    )
    table |= dice.some(0.15, too_few=["skip", "stop"], missing=["fault"])
    if problem.get("weights") == "samples":
        table |= dice.some(0.3, cap=[0.3], samples=[[20] * count])
    return table


def fit_estimator(dice: Dice, case: Table) -> None:
    """Avoid the most frequent refusal: only biased compressors need error feedback."""
    stages = case.get("compressor", {"kind": "identity"})
    stages = stages if isinstance(stages, list) else [stages]
    if any(each["kind"] in BIASED or each.get("scaled") is False for each in stages):
        kinds = [*ERROR_FEEDBACK, "plain", "momentum"]
    else:
        kinds = [kind for kind in ESTIMATORS if kind not in ERROR_FEEDBACK] + ["plain"] * 3
    kind = dice.choice(kinds)
    case["estimator"] = dice.component({kind: ESTIMATORS[kind]})
    if "ef14" in kinds and kind not in ERROR_FEEDBACK:
        case["estimator"]["biased"] = True


def draw_case(number: int, has_torch: bool) -> Table:
    """Draw the tables of an experiment."""
    dice = Dice(number)
    count = dice.one(4, 5, 6, 7, 9, 12)
    problem = draw_problem(dice, count, has_torch)
    devices = draw_devices(dice, count, problem)
    case: Table = {"seed": dice.randrange(100), "rounds": dice.randint(7, 13)}
    case |= {"devices": devices, "problem": problem}
    if "byzantine" in devices:
        case["attack"] = dice.component(ATTACKS) | dice.some(0.2, replaces=["update", "message"])
    rate = 0.05 if problem["kind"] in LABELS or problem["kind"] == "quadratic" else 1e-5
    case["step"] = {"kind": dice.one("sgd", "sgd", "sgd", "adam"), "learning_rate": rate}
    case["step"] |= dice.some(0.12, **SCHEDULES, weight_decay=[1e-3])
    if case["step"]["kind"] == "sgd" and dice.chance(0.25):
        case["step"] |= {"momentum": 0.5, **dice.some(0.5, nesterov=[True])}
    if dice.chance(0.3) and "weights" not in problem:
        codes: dict[str, Table] = {"cyclic": {"load!": [1, 2, 3], "tasks": ["fixed", "redrawn"]}}
        if dice.chance(0.3):
            codes = {"draco-cyclic": {"load!": [3]}, "draco-repetition": {"load!": [3]}}
        case["coding"] = dice.component(codes)
    if dice.chance(0.25) and problem["kind"] in LABELS:
        case["sampling"] = {"batch_size": dice.one(1, 4)}
    draw_method(dice, case, rate, has_torch)
    draw_options(dice, case)
    return case


def draw_method(dice: Dice, case: Table, rate: float, has_torch: bool) -> None:
    """Add local steps, a preset or an estimator and a compressor, and an aggregator."""
    has_optimizer = dice.chance(0.25)
    if has_optimizer:
        optimizer = {"kind": dice.one("sgd", *["adamw"] * has_torch), "learning_rate": rate / 5}
        optimizer |= dice.some(0.3, warmup=[4], clip=[1.0], weight_decay=[0.0])
        case["local"] = {"steps": dice.one(1, 3), "optimizer": optimizer}
        if case["step"]["kind"] == "sgd":
            case["step"]["learning_rate"] = 0.7
    elif dice.chance(0.15):
        case["local"] = {"steps": 3, "learning_rate": dice.one(rate, rate / 2)}
    if has_optimizer and dice.chance(0.5):
        case["preset"] = dice.component(PRESETS)
        if case["step"]["kind"] == "sgd" and dice.chance(0.7):
            del case["step"]["learning_rate"]
    else:
        if dice.chance(0.55):
            case["estimator"] = dice.component(ESTIMATORS)
        if dice.chance(0.25):
            case["compressor"] = [dice.component(SPARSIFIERS), dice.component(QUANTIZERS)]
            case["compressor"][0].pop("dtype", None)
        elif dice.chance(0.75):
            case["compressor"] = dice.component(dice.one(SPARSIFIERS, QUANTIZERS))
        if dice.chance(0.8):
            fit_estimator(dice, case)
    if dice.chance(0.7):
        case["aggregator"] = dice.component(AGGREGATORS)
        case["aggregator"]["before"] = [
            dice.component(BEFORE) for _ in range(dice.one(0, 0, 1, 1, 2))
        ]


def make_stateless(case: Table) -> None:
    """Remove the device state, with which audits would be refused."""
    case.pop("preset", None)
    case["step"].setdefault("learning_rate", 0.7)
    if "optimizer" in case.get("local", {}):
        case["local"]["optimizer"]["stateless"] = True
    if case.get("estimator", {}).get("kind") != "rosdhb":
        case["estimator"] = {"kind": "plain", "biased": True}


def draw_options(dice: Dice, case: Table) -> None:
    """Add the downlink, audits, the evaluation, and a warm start."""
    if dice.chance(0.25):
        case["downlink"] = {"bits": dice.one(1, 2, 4, 8, 16, 32), **dice.some(0.4, keep=[0.2])}
    elif dice.chance(0.25):
        case["downlink"] = dice.some(0.6, dtype=["float32", "float16"], delta=[True])
    if dice.chance(0.1):
        case.setdefault("downlink", {})["permutation"] = "own"
    if dice.chance(0.4):
        case["audit"] = dice.some(0.7, per_round=[0.5, 2, 3])
        case["audit"] |= dice.some(0.25, revoke=[False], closing=[0, 3], reassign=[False])
        case["audit"] |= dice.some(0.2, rollback=[False], history_mb=[0, 0.005])
        make_stateless(case)
    if dice.chance(0.3):
        case["evaluation"] = dice.some(0.5, every=[4], gradients=[True], distances=[1, 50])
    if dice.chance(0.15):
        case["start_from"] = "start"


def attempts(number: int, has_torch: bool = False) -> Iterator[Table]:
    """Yield an experiment, then versions with fewer tables to try if it is refused."""
    case = draw_case(number, has_torch)
    dice = Dice(-1 - number)
    for _ in range(4):
        yield case
        kept = "local", "audit", "estimator", "preset"
        present = [key for key in OPTIONAL if key in case and key not in kept]
        dropped = dice.sample(present, min(2, len(present)))
        case = {key: table for key, table in case.items() if key not in dropped}
