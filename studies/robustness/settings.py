"""The settings and the methods of the study. A setting has only the keys that lack a default."""

from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
TASKS = HERE / "tasks.py"
MLP = f"{HERE.parents[1]}/benchmarks/problems/default_problems.py:mlp"

BASELINE = "mean"
NO_PRESET = "no preset"
ARC = {"kind": "arc"}
NNM = {"kind": "nnm"}

CANDIDATES = {
    "NNM, trimmed mean": {"aggregator": {"kind": "trimmed-mean", "before": [NNM]}},
    "ARC, NNM, trimmed mean": {"aggregator": {"kind": "trimmed-mean", "before": [ARC, NNM]}},
    "ARC, CAF": {"aggregator": {"kind": "caf", "before": [ARC]}},
    "ARC, Phocas": {"aggregator": {"kind": "phocas", "before": [ARC]}},
}
FOR_SHARED_DATA = ("com-lad", "low-bandwidth")
FOR_GRADIENTS = (NO_PRESET, "byz-dm21")
FOR_LOCAL_STEPS = (NO_PRESET, "diloco, 4 bits", "robust-fine-tuning")
MORE_FOR_LOCAL_STEPS = ("streaming-diloco", "sparseloco", "validated-fedavg")

# Any other method is the name of a preset.
METHODS = {
    BASELINE: {"aggregator": {"kind": "mean"}},
    NO_PRESET: {},
    "diloco, 4 bits": {"preset": {"kind": "diloco", "bits": 4}},
    "com-lad, audits": {"preset": "com-lad", "audit": {}},
    "com-lad, momentum": {
        "preset": "com-lad",
        "estimator": {"kind": "momentum", "start": "cold"},
        "coding": {"tasks": "rotating"},
        "compressor": {"index": "common"},
    },
    "byz-dm21, CAF": {"preset": "byz-dm21", "aggregator": {"kind": "caf", "before": []}},
    **CANDIDATES,
    **{
        f"load {load}": {"preset": "low-bandwidth", "coding": {"load": load}}
        for load in (3, 5, 9, 30)
    },
}

PROBLEMS = {
    "digits": {"kind": "softmax-regression", "data": f"{TASKS}:digits"},
    "table": {"kind": "logistic-regression", "data": f"{TASKS}:table"},
    "network": {"kind": "torch", "model": MLP, "data": f"{TASKS}:digits"},
    "rare words": {
        "kind": "logistic-regression",
        "data": f"{TASKS}:rare_words",
        "standardize": False,
        "regularization": 0.0,
    },
    "sorted digits": {"kind": "softmax-regression", "data": "digits", "split": "label"},
    "script": {"kind": "script"},
}
TRAINING_SAMPLES = {"digits": 1350, "network": 1350, "table": 370}


def gradients(**sampling) -> dict:
    return {"rounds": 100, "sampling": sampling, "step": {"learning_rate": 0.5}}


def local_steps(steps: int, optimizer: str, rounds: int) -> dict:
    learning_rate = {"sgd": 0.5, "adamw": 0.01}[optimizer]
    return {
        "rounds": rounds,
        "sampling": {"batch_size": 16},
        "local": {"steps": steps, "optimizer": {"kind": optimizer, "learning_rate": learning_rate}},
        "step": {"learning_rate": 1.0},
    }


SERVER_ADAM = {"step": {"kind": "adam", "learning_rate": 0.02}}
SERVER_MOMENTUM = {"step": {"learning_rate": 0.05, "momentum": 0.9}}
UPDATES = {
    "full gradient": gradients(),
    "batch of 8": gradients(batch_size=8),
    "batch of 32": gradients(batch_size=32),
    "batch of 32 with server Adam": gradients(batch_size=32) | SERVER_ADAM,
    "batch of 32 with server momentum": gradients(batch_size=32) | SERVER_MOMENTUM,
    "2 SGD steps": local_steps(2, "sgd", rounds=100),
    "10 SGD steps": local_steps(10, "sgd", rounds=20),
    "5 AdamW steps": local_steps(5, "adamw", rounds=20),
    "10 AdamW steps": local_steps(10, "adamw", rounds=20),
    "one epoch": {"rounds": 20, "step": {"learning_rate": 1.0}},
    "15 steps": {"rounds": 20, "step": {"learning_rate": 1.0}, "script": {"steps": 15}},
}


class Setting(NamedTuple):
    """A user's situation. With unequal sites, the first is 12 times as large as each other."""

    problem: str
    update: str
    attackers: int
    devices: int
    sites: str = "equal"  # or "unequal", or "weighted" if sample counts also weight the updates

    def __str__(self) -> str:
        return f"{self.problem}, {self.update}, {self.attackers} of {self.devices}, {self.sites}"

    def tables(self, method: str) -> dict:
        """The experiment of a method, without its attack."""
        problem = dict(PROBLEMS[self.problem])
        devices = {"count": self.devices, "byzantine": self.attackers}
        tables = UPDATES[self.update] | METHODS.get(method, {"preset": method})

        if self.sites != "equal":
            devices["byzantine"] = list(range(1, self.attackers + 1))
            problem |= self._unequal_keys(method)
            if self.sites == "weighted" or method == "validated-fedavg":
                # The large site has most of the weight, so comlad asks for this share of it.
                devices["tolerate"] = {4: 0.07, 10: 0.15}[self.devices]
        if "preset" in tables:
            del tables["step"]
        if method == "validated-fedavg":
            problem["validation"] = problem["data"] + "_validation"
        evaluation = {"every": tables["rounds"]}
        return tables | {"problem": problem, "devices": devices, "evaluation": evaluation}

    def _unequal_keys(self, method: str) -> dict:
        keys = {}
        if self.problem != "script":  # it splits its own data
            small = TRAINING_SAMPLES[self.problem] // (12 + self.devices - 1)
            keys["sizes"] = [12 * small] + [small] * (self.devices - 1)
        if self.sites == "weighted" or method == BASELINE:
            keys["weights"] = "samples"
        return keys


# The methods that a user would consider in each setting. Shared data is always split equally.
DEFAULTS = {
    Setting("digits", "full gradient", 3, 10): (*FOR_GRADIENTS, *FOR_SHARED_DATA),
    Setting("table", "full gradient", 1, 4): (*FOR_GRADIENTS, *FOR_SHARED_DATA),
    Setting("digits", "batch of 8", 3, 10): (
        *FOR_GRADIENTS,
        *FOR_SHARED_DATA,
        "com-lad, momentum",
        "com-lad, audits",
        "byz-dm21, CAF",
    ),
    Setting("digits", "batch of 8", 1, 4, "unequal"): FOR_GRADIENTS,
    Setting("table", "batch of 8", 3, 10, "unequal"): FOR_GRADIENTS,
    Setting("network", "batch of 32", 1, 4): (*FOR_GRADIENTS, *FOR_SHARED_DATA),
    Setting("network", "batch of 32", 3, 10): (NO_PRESET,),
    Setting("network", "batch of 8", 3, 10): (NO_PRESET,),
    Setting("digits", "batch of 32 with server Adam", 3, 10): (NO_PRESET,),
    Setting("digits", "batch of 32 with server momentum", 3, 10): (NO_PRESET,),
    Setting("digits", "2 SGD steps", 3, 10): (
        NO_PRESET,
        "diloco",
        "robust-fine-tuning",
        "ARC, CAF",
    ),
    Setting("digits", "10 SGD steps", 3, 10): (*FOR_LOCAL_STEPS, *MORE_FOR_LOCAL_STEPS, "diloco"),
    Setting("digits", "10 SGD steps", 1, 4, "weighted"): (*FOR_LOCAL_STEPS, *MORE_FOR_LOCAL_STEPS),
    Setting("table", "10 SGD steps", 3, 10, "unequal"): (*FOR_LOCAL_STEPS, *MORE_FOR_LOCAL_STEPS),
    Setting("network", "10 AdamW steps", 1, 4, "unequal"): (*FOR_LOCAL_STEPS, "validated-fedavg"),
    Setting("network", "10 AdamW steps", 3, 10): FOR_LOCAL_STEPS,
    Setting("script", "15 steps", 1, 4, "unequal"): FOR_LOCAL_STEPS,
    Setting("script", "one epoch", 1, 4, "unequal"): (NO_PRESET,),
}
# The settings in which the aggregators for local steps differ most.
CHOICE = (
    Setting("script", "one epoch", 1, 4, "unequal"),
    Setting("digits", "2 SGD steps", 3, 10),
    Setting("network", "5 AdamW steps", 3, 10),
    Setting("network", "5 AdamW steps", 1, 3),
)
RARE_WORDS = Setting("rare words", "10 SGD steps", 3, 10)
THIRTY_DEVICES = Setting("sorted digits", "full gradient", 9, 30)
HUNDRED_DEVICES = Setting("sorted digits", "full gradient", 30, 100)
