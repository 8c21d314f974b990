"""Write a German manual in six and in ten parts, and a pretrained model with its tokens only."""

import gzip
from pathlib import Path
from typing import Any

import numpy as np
from transformers import AutoModelForCausalLM, AutoTokenizer

# Of Debian's package debian-reference-de.
MANUAL = "/usr/share/debian-reference/debian-reference.de.txt.gz"
MODEL = "EleutherAI/pythia-14m"
LENGTH = 64
HELD_OUT = np.s_[::20]


def main(out: Path) -> None:
    ids = AutoTokenizer.from_pretrained(MODEL)(prose())["input_ids"]
    vocabulary, new_ids = np.unique(ids, return_inverse=True)

    # The embeddings of all other tokens would take most of the time.
    model: Any = AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32")
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        layer.weight.data[: len(vocabulary)] = layer.weight.data[vocabulary]
    model.resize_token_embeddings(len(vocabulary))
    model.save_pretrained(out / "model")

    sequences = new_ids[: len(ids) - len(ids) % LENGTH].reshape(-1, LENGTH)
    np.savez(out / "held-out.npz", input_ids=sequences[HELD_OUT])
    for name, devices in ("device", 6), ("tenth", 10):
        for device, part in enumerate(np.array_split(np.delete(sequences, HELD_OUT, 0), devices)):
            np.savez(out / f"{name}-{device}.npz", input_ids=part)


def prose() -> str:
    """The paragraphs of the manual, without headings, tables and most commands."""
    with gzip.open(MANUAL, "rt", encoding="utf-8") as file:
        blocks = [" ".join(block.split()) for block in file.read().split("\n\n")]
    return "\n".join(x for x in blocks if len(x) > 100 and x[-1] in ".:" and "|" not in x)


if __name__ == "__main__":
    main(Path(__file__).parent / "out")
