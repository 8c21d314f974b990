"""Trials of DRACO's cyclic code with N = 100 devices, 20 of them Byzantine, and many attacks.

PYTHONPATH=tests python -m support.tools.draco_trials [--trials 500] [--framing 200] [--mixed-hosts]

In each trial N devices compute a round, some of them attack, and the server decodes. Prints
for each attack how many trials were decoded, how many failed, and the largest relative error
of a decoded mean. A wrong mean is a mistake of the decoder. Only the framing attack causes
any; it needs Byzantine devices that know each other's tasks.
"""

import argparse
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from comlad.algorithms.coding import ReceivedVectors
from comlad.algorithms.coding._draco import DracoCyclic
from comlad.algorithms.coding._reed_solomon import ComplexArray, reed_solomon_code

__all__ = ["ALL", "ATTACKS", "CODES", "N", "Trial", "framing", "relative_error"]

N = 100
ALL = tuple(range(N))
_FRAMING = "framing"
CODES = (DracoCyclic(41), DracoCyclic(42, values="real"))

# Maps the honest vectors of the Byzantine devices, one per row, to those that they send.
Attack = Callable[[ComplexArray, Generator], ComplexArray]


def _noise(rng: Generator, *shape: int) -> ComplexArray:
    noise: ComplexArray = rng.normal(size=shape) + 1j * rng.normal(size=shape)
    return noise


def _all_magnitudes(honest: ComplexArray, rng: Generator) -> ComplexArray:
    magnitudes = 10.0 ** rng.uniform(-10, 10, (len(honest), 1))
    vectors: ComplexArray = honest + magnitudes * _noise(rng, *honest.shape)
    return vectors


def _near_the_tolerance(honest: ComplexArray, rng: Generator) -> ComplexArray:
    vectors: ComplexArray = honest + 10.0 ** rng.uniform(-15, -9) * _noise(rng, *honest.shape)
    return vectors


def _one_coordinate(honest: ComplexArray, rng: Generator) -> ComplexArray:
    vectors = honest.copy()
    vectors[:, 0] += 1
    return vectors


def _every_third(honest: ComplexArray, rng: Generator) -> ComplexArray:
    vectors = honest.copy()
    vectors[::3] *= -2
    return vectors


ATTACKS: Mapping[str, Attack] = {
    "sign-flip": lambda honest, rng: -2 * honest,
    "identical": lambda honest, rng: honest + _noise(rng, honest.shape[1]),
    "constant": lambda honest, rng: honest - 100,
    "rank-1": lambda honest, rng: (
        honest + np.outer(_noise(rng, len(honest)), _noise(rng, honest.shape[1]))
    ),
    "tiny": lambda honest, rng: honest + 1e-4 * _noise(rng, *honest.shape),
    "huge": lambda honest, rng: honest + 1e8 * _noise(rng, *honest.shape),
    "overflow": lambda honest, rng: honest + 1e200 * _noise(rng, *honest.shape),
    "NaN": lambda honest, rng: honest * np.nan,
    "all magnitudes": _all_magnitudes,
    "near the tolerance": _near_the_tolerance,
    "one coordinate": _one_coordinate,
    "same vector": lambda honest, rng: np.tile(_noise(rng, honest.shape[1]), (len(honest), 1)),
    "zero": lambda honest, rng: 0 * honest,
    "swapped": lambda honest, rng: np.roll(honest, 1, axis=0),
    "every third": _every_third,
}


@dataclass(frozen=True, eq=False)
class Trial:
    """The honest vectors of a round.

    Args:
        code: The code.
        vectors: Shape (N, width).
        tasks: Shape (N,).
        mean: Mean of all gradients, shape (Q,).
    """

    code: DracoCyclic
    vectors: NDArray[np.float64]
    tasks: NDArray[np.intp]
    mean: NDArray[np.float64]

    @classmethod
    def draw(cls, code: DracoCyclic, rng: Generator, dimension: int = 100, n: int = N) -> Trial:
        """Draw gradients with a common part and different magnitudes."""
        magnitudes = rng.uniform(0.1, 3, (n, 1))
        gradients = rng.normal(size=(n, dimension)) * magnitudes + rng.normal(size=dimension)
        tasks, permutation = code.draw(n, rng)
        vectors = code.encode(gradients, code.subsets(tasks, permutation), tasks, n)
        return cls(code, vectors, tasks, gradients.mean(axis=0))

    def received(
        self,
        attack: Attack,
        byzantine: NDArray[np.intp],
        rng: Generator,
        present: tuple[int, ...] = ALL,
    ) -> ReceivedVectors:
        """The vectors that the server receives from the devices `present`."""
        vectors = self.vectors.copy()
        with np.errstate(all="ignore"):
            vectors[byzantine] = self._flat(attack(self._complex(vectors[byzantine]), rng))
        rows = list(present)
        return ReceivedVectors(vectors[rows], present, self.tasks[rows], len(vectors), rng)

    def _complex(self, vectors: NDArray[np.float64]) -> ComplexArray:
        if self.code.values == "real":
            return vectors.astype(np.complex128)
        real, imaginary = np.split(vectors, 2, axis=1)
        return real + 1j * imaginary

    def _flat(self, rows: ComplexArray) -> NDArray[np.float64]:
        if self.code.values == "real":
            return np.asarray(rows.real, np.float64)
        return np.hstack([rows.real, rows.imag])


def relative_error(mean: NDArray[np.floating], expected: NDArray[np.float64]) -> float:
    return float(np.linalg.norm(mean - expected) / np.linalg.norm(expected))


def framing(trial: Trial, byzantine: NDArray[np.intp], rng: Generator) -> Attack:
    """The strongest attack known: errors that form a codeword except in a few honest rows.

    Without those honest rows the others form a codeword with another mean. The fewer they are,
    the likelier the decoder takes them for the Byzantine ones. The Byzantine devices must know
    each other's tasks.
    """
    n = len(trial.tasks)
    code = reed_solomon_code(n, trial.code.load)
    rows = trial.tasks[byzantine]
    frequencies = np.arange(n - trial.code.load + 1) - (n - trial.code.load) // 2
    codewords = np.exp(2j * np.pi / n * np.outer(np.arange(n), frequencies))
    is_byzantine = np.isin(np.arange(n), rows)
    margin = int(rng.integers(-1, 9))
    smallest = np.inf
    best = codewords[:, 0]
    for start in range(n):
        for length in range(2 * len(rows), 3, -1):
            run = (start + np.arange(length)) % n
            framed = run[~is_byzantine[run]]
            if len(framed) <= min(length - len(framed) + margin, code.parities // 2):
                others = np.setdiff1d(np.arange(n), np.concatenate([rows, framed]))
                _, values, right = np.linalg.svd(codewords[others], full_matrices=False)
                if values[-1] < smallest:
                    smallest = values[-1]
                    best = codewords @ right[-1].conj()
                break
    error = best[rows] / np.abs(best[rows]).max() * 10.0 ** rng.uniform(-9, 1)
    if trial.code.values == "real":
        error = error.real
    return lambda honest, rng: honest + np.outer(error, rng.normal(size=honest.shape[1]))


def _choose_byzantine(case: str, count: int, rng: Generator) -> NDArray[np.intp]:
    if case == "adjacent":
        return (rng.integers(N) + np.arange(count)) % N
    return rng.permutation(N)[:count]


def _run(trials: int, framing_trials: int) -> None:
    errors = defaultdict[str, list[float | None]](list)
    for seed in range(trials + framing_trials):
        rng = np.random.default_rng([1803, 9877, seed])
        code = CODES[seed % 2]
        trial = Trial.draw(code, rng)
        max_byzantine = code.max_byzantine(N)
        if seed >= trials:
            byzantine = _choose_byzantine("random", max_byzantine, rng)
            name = _FRAMING
            attack = framing(trial, byzantine, rng)
            present = ALL
        else:
            name = list(ATTACKS)[seed // 2 % len(ATTACKS)]
            case = ["random", "adjacent", "few", "missing", "too many"][seed // 30 % 5]
            counts = {
                "few": int(rng.integers(1, max_byzantine)),
                "too many": max_byzantine + 1 + seed % 15,
            }
            missing = 8 if case == "missing" else 0
            count = counts.get(case, max_byzantine - missing // 2)
            byzantine = _choose_byzantine(case, count, rng)
            honest = rng.permutation(np.setdiff1d(ALL, byzantine))
            present = tuple(sorted({*ALL} - {*honest[:missing].tolist()}))
            attack = ATTACKS[name]
            name = f"{name}, too many" if case == "too many" else name
        mean = code.decode(trial.received(attack, byzantine, rng, present)).mean
        errors[name].append(None if mean is None else relative_error(mean, trial.mean))
    print(f"{'attack':32} {'decoded':>8} {'failed':>7} {'largest error':>14}")
    wrong = Counter[bool]()
    for name in sorted(errors):
        decoded = [error for error in errors[name] if error is not None]
        wrong[name == _FRAMING] += sum(error > 1e-10 for error in decoded)
        largest = f"{max(decoded):.1e}" if decoded else "-"
        print(f"{name:32} {len(decoded):8} {len(errors[name]) - len(decoded):7} {largest:>14}")
    print(f"means with an error above 1e-10: {wrong[False]} of {trials}")
    print(f"with the framing attack:         {wrong[True]} of {framing_trials}")


def _run_mixed_hosts() -> None:
    names = ("sign-flip", "shifts near τ", _FRAMING)
    print(f"| devices, load | rounds | {' | '.join(names)} |\n|---|---|---|---|---|")
    for n, load, trials in ((9, 3, 100), (20, 7, 100), (100, 41, 20)):
        cells = []
        for name in names:
            errors = [
                _mixed_hosts_error(DracoCyclic(load), n, name, seed) for seed in range(trials)
            ]
            cells.append(f"{max(error or 0 for error in errors):.0e} ({errors.count(None)})")
        print(f"| {n}, {load} | {trials} | {' | '.join(cells)} |")


def _mixed_hosts_error(code: DracoCyclic, n: int, name: str, seed: int) -> float | None:
    """The error of the mean if all hosts differ as in float32; None if it is not decoded."""
    rng = np.random.default_rng(seed)
    trial = Trial.draw(code, rng, 20, n)
    byzantine = rng.permutation(n)[: code.max_byzantine(n)]

    def attack(honest: ComplexArray, rng: Generator) -> ComplexArray:
        shift: ComplexArray = 10 ** rng.uniform(-4.5, -1.5) * _noise(rng, 20)
        if name == _FRAMING:
            shift = framing(trial, byzantine, rng)(0 * honest, rng)
            shift *= 10 ** rng.uniform(-2, 3) / np.abs(shift).max()
        return honest + shift

    received = trial.received(ATTACKS.get(name, attack), byzantine, rng, ALL[:n])
    received.vectors[:] *= 1 + 1e-7 * rng.normal(size=received.vectors.shape)
    mean = code.decode(replace(received, rounding=6e-5, state={"inexact": np.array(True)})).mean
    return None if mean is None else relative_error(mean, trial.mean)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=500)
    parser.add_argument("--framing", type=int, default=200)
    parser.add_argument(
        "--mixed-hosts", action="store_true", help="attack devices that round differently"
    )
    options = parser.parse_args()
    with threadpool_limits(1):
        if options.mixed_hosts:
            _run_mixed_hosts()
        else:
            _run(options.trials, options.framing)


if __name__ == "__main__":
    main()
