"""A small network that predicts the next character of Webster's dictionary."""

import gzip
import os
from functools import cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, cat, nn

SYMBOLS = 96  # the printable ASCII characters, and one symbol for all others
CONTEXT = 8  # the number of characters that the network sees
EMBEDDING = 12
LENGTH = 64  # the number of characters in a sample
NO_LABEL = -100

Text = tuple[NDArray[np.float32], NDArray[np.float32]]  # features and labels


class Network(nn.Module):
    """An MLP over the last few characters (Bengio et al., JMLR 2003)."""

    def __init__(self, width: int = 256, normalized: bool = True) -> None:
        super().__init__()
        normalization = nn.LayerNorm if normalized else nn.Identity
        self.embedding = nn.Embedding(SYMBOLS, EMBEDDING)
        self.hidden = nn.Sequential(
            nn.Linear(CONTEXT * EMBEDDING, width),
            normalization(width),
            nn.ReLU(),
            nn.Linear(width, width),
            normalization(width),
            nn.ReLU(),
        )
        self.head = nn.Linear(width, SYMBOLS)

    def forward(self, ids: Tensor) -> Tensor:
        """Map characters of shape (batch, length) to logits of shape (batch, length, SYMBOLS)."""
        length = ids.shape[1]
        padded = self.embedding(nn.functional.pad(ids.long(), (CONTEXT - 1, 0)))
        contexts = cat([padded[:, start : start + length] for start in range(CONTEXT)], dim=2)
        return self.head(self.hidden(contexts))


def loss(logits: Tensor, ids: Tensor) -> Tensor:
    """The mean cross-entropy of the next character. The last position of a sample has none."""
    following = nn.functional.pad(ids[:, 1:].long(), (0, 1), value=NO_LABEL).flatten()
    return nn.functional.cross_entropy(logits.flatten(0, 1), following, ignore_index=NO_LABEL)


def validation_text() -> Text:
    return labelled(samples()[1000:2000])


def test_text() -> Text:
    """The text for published losses. It selects neither settings nor models."""
    return labelled(samples()[:1000])


def training_text() -> Text:
    return labelled(samples()[2000:152_000])


def labelled(pieces: NDArray[np.uint8]) -> Text:
    """Use the characters as features and as labels. Equal arrays of one dtype are sent once."""
    ids = pieces.astype(np.float32)
    return ids, ids


@cache
def samples() -> NDArray[np.uint8]:
    """The dictionary as shuffled pieces, shape (pieces, LENGTH). $GCIDE overrides its path."""
    path = Path(os.environ.get("GCIDE", "/usr/share/dictd/gcide.dict.dz"))
    if not path.exists():
        raise FileNotFoundError(f"{path} is missing; install the Debian package dict-gcide")

    words = gzip.decompress(path.read_bytes()).replace(b"[1913 Webster]", b"").split()
    codes = np.frombuffer(b" ".join(words), np.uint8).clip(32, 127) - np.uint8(32)
    pieces = codes[: len(codes) // LENGTH * LENGTH].reshape(-1, LENGTH)
    return np.random.default_rng(0).permutation(pieces)
