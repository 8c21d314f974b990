"""Audit honest replies that a process with different floating-point rounding has computed.

PYTHONPATH=tests python -m support.tools.audit_trials ROUNDS [--suite problems|networks|images]
    [--python OTHER_INTERPRETER]
    [--cpu without-avx|without-avx2|own] [--every STRIDE]

The other process has the given CPU's kernels, and the libraries of its interpreter. Its replies
must be exact if a server would consider its arithmetic equal; otherwise they have the tolerance.
"""

import argparse
import os
import pickle
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from threadpoolctl import threadpool_info, threadpool_limits

from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad.problems import rounding_bound
from comlad.rounds.arithmetic import Arithmetic, ArithmeticProbe, describe_build
from comlad.rounds.plan import ServerState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.audit.auditor import Auditor
from comlad_server.audit.comparison import has_same_arithmetic
from comlad_server.audit.evidence import Case
from comlad_server.audit.verifier import AuditVerdict, Verifier
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from support.paths import ROOT

__all__ = ["COMPRESSOR_TABLES", "WITHOUT_AVX", "audit_different_host"]

# A simulated host must round differently from this one, even if this one lacks AVX too.
_IS_NEHALEM = any(library.get("architecture") == "Nehalem" for library in threadpool_info())
WITHOUT_AVX = {
    "OPENBLAS_CORETYPE": "Katmai" if _IS_NEHALEM else "Nehalem",
    "ATEN_CPU_CAPABILITY": "default",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
}
# The other interpreter may not have comlad installed.
_SOURCE_ROOTS = ("common", "server", "device", "deploy", "cli", "tests")
_SEARCH_PATH = os.pathsep.join(str(ROOT / part) for part in _SOURCE_ROOTS)
_CPUS = {
    "without-avx": WITHOUT_AVX,
    "without-avx2": {
        "OPENBLAS_CORETYPE": "Sandybridge",
        "ATEN_CPU_CAPABILITY": "default",
        "ONEDNN_MAX_CPU_ISA": "AVX",
    },
    "own": {},
}
_PLAIN = {"kind": "plain", "biased": True}
_TOP = {"kind": "top-k", "keep": 0.1}
_QSGD = {"kind": "qsgd", "levels": 255}
_RANDOM = {"kind": "random-sparsification", "keep": 0.6}
COMPRESSOR_TABLES: list[Any] = [
    *({"kind": kind} for kind in ("identity", "natural", "terngrad", "scaled-sign")),
    *({"kind": "chunk-quantization", "bits": bits, "chunk": 8} for bits in (1, 2, 8)),
    {"kind": "top-k", "keep": 0.3, "chunk": 8},
    {"kind": "round-robin", "keep": 0.3},
    {"kind": "stochastic-quantization"},
    _QSGD,
    _TOP | {"dtype": "float64"},
    _TOP | {"dtype": "float16"},
    _RANDOM | {"index": "common", "dtype": "float64"},
    _RANDOM | {"dtype": "bfloat16"},
    [_TOP, _QSGD],
]
_BASE = {
    "devices": {"count": 10},
    "problem": {"kind": "softmax-regression", "split": "label"},
    "coding": {"tasks": "redrawn"},
    "sampling": {"batch_size": 16},
    "step": {"learning_rate": 0.1},
    "aggregator": {"before": [{"kind": "arc"}]},
    "audit": {"per_round": 10},
}


def audit_different_host(
    rounds: int,
    *,
    suite: str = "pairs",
    every: int = 1,
    python: str = sys.executable,
    cpu: str = "without-avx",
) -> Counter[str]:
    """Count `replies`, and those that must be `exact`, are `unequal`, `beyond` τ, or `accused`.

    Args:
        rounds: The rounds of each experiment; a round has ten replies.
        suite: All "pairs" of estimator and compressor; other "problems" and codes; "networks" on
            the digits; or a CNN on larger "images", whose gradients jump.
        every: The stride through the list of experiments.
        python: The interpreter of the other process.
        cpu: The kernels of the other process.
    """
    command = [python, "-m", "support.tools.audit_trials", str(rounds), "--emit", str(every)]
    command += ["--suite", suite]
    variables = os.environ | _CPUS[cpu] | {"PYTHONPATH": _SEARCH_PATH}
    counts = Counter(replies=0, exact=0, unequal=0, beyond=0, accused=0)
    with (
        subprocess.Popen(command, env=variables, stdout=subprocess.PIPE) as other,
        threadpool_limits(1),
    ):
        assert other.stdout is not None
        for prepared in _experiments(rounds, suite, every):
            claimed = pickle.load(other.stdout)
            own = _arithmetic(prepared)
            is_match = claimed.fingerprint == own.fingerprint
            is_exact = has_same_arithmetic(
                prepared.method, claimed, own.build, fingerprint_matches=is_match
            )
            verifier = Verifier(prepared.method, () if is_exact else None)
            scale = verifier.first_scale(ServerState(0, prepared.initial_model()))
            bound = 2 * rounding_bound(prepared.objective, prepared.method.local.minibatches.size)
            counts["experiments"] += 1
            for _ in range(rounds):
                for case in pickle.load(other.stdout):
                    scale, reason, tolerance, *_ = verifier.verify(case, scale)
                    counts.update(replies=1, unequal=tolerance > 0, accused=bool(reason))
                    counts["exact"] += is_exact
                    counts["beyond"] += tolerance > bound * scale
    return counts


def _experiments(rounds: int, suite: str, every: int) -> Iterator[PreparedRun]:
    variants: list[dict[str, Any]] = [
        {"estimator": estimator, "compressor": table}
        for estimator in (_PLAIN, {"kind": "rosdhb"})
        for table in COMPRESSOR_TABLES
    ]
    variants.append({"local": {"steps": 5}})
    if suite == "problems":
        converging = {
            "problem": {"kind": "ridge-regression", "data": "diabetes", "regularization": 2.0},
            "coding": {"tasks": "fixed"},
            "compressor": _QSGD,
        }
        variants = [
            converging,
            {"problem": {"kind": "quadratic", "dimension": 30}},
            {"problem": {"kind": "logistic-regression", "data": "breast-cancer"}},
            {"problem": {"kind": "ridge-regression", "data": "diabetes"}},
            {"coding": {"kind": "draco-cyclic", "load": 3}},
            {"coding": {"load": 3}, "downlink": {"dtype": "float32", "permutation": "own"}},
        ]
        variants = [{"sampling": {}, **variant} for variant in variants]
    if suite == "images":
        data = f"{ROOT}/tests/support/scripts/noise_images.py:load"
        variants = [{"problem": {"kind": "torch", "model": "cnn", "data": data}}]
    if suite == "networks":
        top_k: dict[str, Any] = {"estimator": _PLAIN, "compressor": _TOP}
        variants = [
            {
                "problem": {"kind": "torch", "model": model, "data": "digits", "split": "label"},
                **more,
            }
            for model in ("mlp", "cnn")
            for more in (
                {"sampling": {"batch_size": 128}},
                {"local": {"steps": 5}},
                {"compressor": _QSGD},
                top_k,
            )
        ]
    for variant in variants[::every]:
        with suppress(ConfigError):  # not every estimator works with every compressor
            yield prepare(read_experiment({**_BASE, **variant, "rounds": rounds}))


def _arithmetic(prepared: PreparedRun) -> Arithmetic:
    probe = ArithmeticProbe(prepared.method.local)
    return Arithmetic(probe.fingerprint(0), describe_build())


def _emit(prepared: PreparedRun) -> None:
    """Run an experiment, and write the replies of each round to stdout."""
    pickle.dump(_arithmetic(prepared), sys.stdout.buffer)
    simulation = Simulation(prepared)
    auditor = next(hook for hook in simulation.session.hooks if isinstance(hook, Auditor))
    while not simulation.session.progress.is_over:
        simulation.run_round()
        audit = auditor.audit
        cases = [
            replace(case, sent=case.sent._replace(values=bytes(case.sent.values)))
            for case, _ in audit.verdicts.values()
        ]
        pickle.dump(cases, sys.stdout.buffer)


def _accept_unchecked(self: Verifier, case: Case, scale: float) -> AuditVerdict:
    return AuditVerdict(scale)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rounds", type=int)
    parser.add_argument(
        "--suite", choices=["pairs", "problems", "networks", "images"], default="pairs"
    )
    parser.add_argument("--python", default=sys.executable)
    parser.add_argument("--cpu", choices=_CPUS, default="without-avx")
    parser.add_argument("--every", type=int, default=1)
    parser.add_argument("--emit", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.emit:
        Verifier.verify = _accept_unchecked  # type: ignore[method-assign]
        threadpool_limits(1)
        for each in _experiments(options.rounds, options.suite, options.emit):
            _emit(each)
    else:
        found = audit_different_host(
            options.rounds,
            suite=options.suite,
            every=options.every,
            python=options.python,
            cpu=options.cpu,
        )
        print(dict(found))
    print("devices:" if options.emit else "server:", describe_build(), file=sys.stderr)
    sys.exit(not options.emit and found["accused"] > 0)
