"""Compare the training time of the filter examples/attacker/flip.c with the built-in sign-flip.

The two attacks take turns, so that other load affects both. The times exclude the start of the
server and the devices, but include that of the filters. This benchmark needs a C compiler.
"""

import argparse
import subprocess
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Literal

import comlad
from bench.harness import describe_machine, markdown

_EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "attacker"
_ENGINES = ("inprocess", "processes")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.filters", description=__doc__)
    parser.add_argument("--rounds", type=int, default=300)
    parser.add_argument("--repeat", type=int, default=5)
    parser.add_argument("--engine", choices=_ENGINES, help="default: both")
    options = parser.parse_args()
    engines: Sequence[Any] = [options.engine] if options.engine else _ENGINES

    rows: list[Any] = [("engine", "built-in (s)", "flip.c (s)", "median ratio", "range")]
    with TemporaryDirectory() as directory:
        program = Path(directory, "flip")
        subprocess.run(["cc", "-O2", "-o", program, _EXAMPLE / "flip.c"], check=True)
        rows += [compare(engine, program, options.rounds, options.repeat) for engine in engines]
    print(f"{markdown(iter(rows))}\n\n{describe_machine()}")


def compare(
    engine: Literal["inprocess", "processes"], program: Path, rounds: int, repeat: int
) -> tuple[str | float, ...]:
    """One row of the table; raises RuntimeError if the attacks give different models."""

    def train(changes: dict[str, Any]) -> Any:
        file = _EXAMPLE / "experiment.toml"
        return comlad.run(file, changes | {"rounds": rounds}, engine=engine, progress=False).summary

    built_in_s = []
    filter_s = []
    for _ in range(repeat):
        built_in = train({"attack.kind": "sign-flip"})
        filtered = train({"attack.command": [str(program)]})
        if built_in["model_sha256"] != filtered["model_sha256"]:
            raise RuntimeError(f"the two attacks give different models with the engine {engine}")
        built_in_s.append(built_in["wall_seconds"])
        filter_s.append(filtered["wall_seconds"])

    ratios = [ours / theirs for ours, theirs in zip(filter_s, built_in_s, strict=True)]
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    return engine, median(built_in_s), median(filter_s), median(ratios), spread


if __name__ == "__main__":
    main()
