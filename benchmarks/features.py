"""The time overhead of audits."""

from typing import Any

import comlad
from benchmarks.harness import Rows, run
from comlad.system.allocator import keep_freed_memory

# Nobody attacks, because excluding devices would make the audited run faster.
_DIGITS: dict[str, Any] = {
    "rounds": 400,
    "devices": {"count": 10, "tolerate": 3},
    "problem": {"kind": "softmax-regression", "split": "label"},
    "coding": {"tasks": "redrawn"},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]},
    "step": {"learning_rate": 0.1},
}
_CNN = _DIGITS | {
    "rounds": 60,
    "devices": {"count": 13, "tolerate": 3},
    "problem": {
        "kind": "torch",
        "model": "cnn",
        "data": "digits",
        "split": "label",
        "device": "cpu",
    },
    "sampling": {"batch_size": 25},
}


def measure_audits() -> Rows:
    keep_freed_memory()  # as in `comlad run`
    yield "", "ms per round without", "ms per round with", "ratio"
    for name, tables, per_process in (("digits", _DIGITS, 1), ("cnn", _CNN, 7)):
        for engine in ("inprocess", "processes"):
            milliseconds = {False: 0.0, True: 0.0}
            # Average two runs of each, in a symmetric order that cancels drift in the machine.
            for is_audited in (False, True, True, False):
                experiment = dict(tables)
                if is_audited:
                    experiment["audit"] = {"per_round": 1}
                if engine == "inprocess":
                    summary = comlad.run(experiment).summary
                else:
                    summary = run(experiment, per_process)
                milliseconds[is_audited] += 1e3 * summary["wall_seconds"] / tables["rounds"] / 2

            plain = milliseconds[False]
            audited = milliseconds[True]
            yield f"{name}, {engine}", plain, audited, audited / plain
