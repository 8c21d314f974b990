"""The PyTorch loop over data shards in docs/guides/federation.md."""

from types import SimpleNamespace
from typing import Any

import pytest
from support.document_text import code_blocks, read_page


@pytest.mark.torch
def test_the_subsets_and_the_seed_determine_the_batches() -> None:
    import torch
    from torch.utils.data import ConcatDataset, DataLoader

    trained: list[list[int]] = []
    names: dict[str, Any] = {
        "torch": torch,
        "ConcatDataset": ConcatDataset,
        "DataLoader": DataLoader,
        "STEPS": 5,
        "BATCH_SIZE": 8,
        "model": None,
        "shards": [range(100 * k, 100 * k + 100) for k in range(4)],
        "train": lambda _, loader: trained.append(torch.cat(list(loader)).tolist()),
        "run": [SimpleNamespace(seed=seed, subsets=[1, 3], send=list) for seed in (7, 8, 7)],
    }
    blocks = code_blocks(read_page("docs/guides/federation.md"), "python")
    (loop,) = [block for block in blocks if "round.subsets" in block]

    with torch.random.fork_rng():
        exec(loop, names)

    first, second, repeated = trained
    assert first == repeated != second
    assert {sample // 100 for sample in first + second} == {1, 3}
