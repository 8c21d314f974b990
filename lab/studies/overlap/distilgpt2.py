"""Fine-tune distilgpt2 with and without overlap, and plot the loss against time and steps."""

import csv
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import numpy as np

from comlad_lab.output.figures import COLORS, drawing

HERE = Path(__file__).parent
OUT = HERE / "out"
MODEL = "distilbert/distilgpt2"
LENGTH = 64
SITES = 3
HELD_OUT_SEQUENCES = 16
STEPS_PER_ROUND = 2
RUNS = {"without overlap": "false", "with overlap": "true"}
CAPTION = (
    "All 82 million weights, with robust-fine-tuning. One of three sites flips the sign of its "
    "updates. Emulated links of 4 Mbit/s; all processes share two CPU cores. One seed."
)


def main() -> None:
    write_data()
    rows = []
    for label, overlap in RUNS.items():
        directory = OUT / label.replace(" ", "-")
        if not (directory / "summary.json").exists():
            train(directory, overlap)
        rows += [{"run": label, **point} for point in read_curve(directory)]

    with (HERE / "distilgpt2.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    plot(rows, HERE / "distilgpt2.png")


def write_data() -> None:
    """Split the prose of Python's help texts into sequences of tokens, and among the sites."""
    from transformers import AutoTokenizer

    blocks = "\n\n".join(topics.values()).split("\n\n")
    paragraphs = dict.fromkeys(" ".join(block.split()) for block in blocks)  # without duplicates
    text = "\n".join(each for each in paragraphs if len(each) > 100 and each.endswith("."))
    ids = np.array(AutoTokenizer.from_pretrained(MODEL)(text, verbose=False)["input_ids"])
    sequences = ids[: len(ids) - len(ids) % LENGTH].reshape(-1, LENGTH)

    OUT.mkdir(exist_ok=True)
    held_out = np.linspace(0, len(sequences) - 1, HELD_OUT_SEQUENCES, dtype=int)
    np.savez(OUT / "held-out.npz", input_ids=sequences[held_out])
    for site, part in enumerate(np.array_split(np.delete(sequences, held_out, axis=0), SITES)):
        np.savez(OUT / f"site-{site}.npz", input_ids=part)


def train(directory: Path, overlap: str) -> None:
    command = [str(Path(sys.executable).with_name("comlad")), "run", str(HERE / "distilgpt2.toml")]
    command += ["--set", f"devices.overlap={overlap}"]
    subprocess.run([*command, "--out", str(directory), "--overwrite"], check=True)


def read_curve(directory: Path) -> Iterator[dict[str, Any]]:
    """Yield the held-out loss of each evaluated model, with its steps and the elapsed time."""
    summary = json.loads((directory / "summary.json").read_text())
    yield _point(steps=0, seconds=0.0, loss=summary["initial"]["metrics"]["held_out_loss"])

    seconds = 0.0
    for line in (directory / "rounds.jsonl").read_text().splitlines():
        record = json.loads(line)
        seconds += record["seconds"]
        if "metrics" in record:
            steps = STEPS_PER_ROUND * (record["round"] + 1)
            yield _point(steps, seconds, record["metrics"]["held_out_loss"])


def _point(steps: int, seconds: float, loss: float) -> dict[str, Any]:
    return {"steps": steps, "seconds": round(seconds, 1), "held_out_loss": round(loss, 4)}


def plot(rows: list[dict[str, Any]], path: Path) -> None:
    axis_labels = {"seconds": "seconds", "steps": "local steps per site"}
    with drawing(width=8, height=3) as figure:
        panels = figure.subplots(1, 2, sharey=True)
        for axes, (column, axis_label) in zip(panels, axis_labels.items(), strict=True):
            for label, color, marker in zip(RUNS, COLORS, "so", strict=False):
                points = [
                    (row[column], row["held_out_loss"]) for row in rows if row["run"] == label
                ]
                axes.plot(*zip(*points, strict=True), color=color, marker=marker, label=label)
            axes.set_xlabel(axis_label)
        panels[0].set_ylabel("held-out loss")
        panels[0].legend()
        figure.add_heading("Fine-tuning distilgpt2 with and without overlap", CAPTION)
        figure.save_reproducibly(path)


if __name__ == "__main__":
    main()
