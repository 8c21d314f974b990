"""Measure how far harmless and harmful differences move the tensors that are never sent.

These measurements determine the tolerances for comparing frozen tensors. Each line has
the largest relative distance of any tensor, and the number of tensors that a device would report.
"""

import argparse
import time
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from transformers import AutoModel, AutoTokenizer

from comlad_device.script.model import ModelTensors, summarize_unsent
from comlad_device.script.model._sketches import ValueSummary

Tensors = Mapping[str, Any]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.frozen", description=__doc__)
    parser.add_argument("model", help="a model on the Hugging Face Hub, or a directory")
    name = parser.parse_args().model
    torch.set_num_threads(1)
    torch.manual_seed(0)

    model = AutoModel.from_pretrained(name, dtype=torch.float32).requires_grad_(False)
    started = time.process_time()
    summary = summarize_unsent(ModelTensors(model, []))
    seconds = time.process_time() - started
    print(f"summary: {len(summary or ''):,} bytes, {seconds:.1f} s of CPU time")

    base = {key: tensor.clone() for key, tensor in model.named_parameters()}
    _compare_weights(base)
    _compare_fine_tuned(base, model, name)
    _compare_decompositions(base)
    for positions in (2**11, 2**13, 2**17):
        original = {"cos": _rotary_table(positions, torch.float32)}
        other = {"cos": _rotary_table(positions, torch.float64)}
        _report(f"rotary table, {positions} positions", original, other, is_buffer=True)


def _compare_weights(base: Tensors) -> None:
    last_bit = {key: tensor.nextafter(tensor + 1) for key, tensor in base.items()}
    _report("equal", base, base)
    _report("last bit", base, last_bit)
    for dtype in (torch.bfloat16, torch.float16):
        _report(f"{dtype}", base, _cast(base, dtype))
    _report("bfloat16 and float16", _cast(base, torch.bfloat16), _cast(base, torch.float16))

    embedding = max(base.values(), key=torch.numel)
    first, second = (
        {"embedding": torch.cat([embedding, 0.02 * torch.randn_like(embedding[:1])])}
        for _ in range(2)
    )
    _report("one added token", first, _cast(second, torch.bfloat16))
    swapped = embedding.clone()
    swapped[[1000, 1001]] = embedding[[1001, 1000]]
    _report("two swapped rows", {"embedding": embedding}, {"embedding": swapped.bfloat16()})


def _compare_decompositions(base: Tensors) -> None:
    """Compare PyTorch's SVD with numpy's, for the first twelve square matrices."""
    matrices = [each for each in base.values() if each.ndim == 2 and len(each) == each.shape[1]]
    residuals: list[dict[str, Any]] = [{}, {}]
    vectors: list[dict[str, Any]] = [{}, {}]
    for index, matrix in enumerate(matrices[:12]):
        by_numpy = [torch.from_numpy(factor) for factor in np.linalg.svd(matrix.numpy())]
        for side, (left, values, right) in enumerate([torch.linalg.svd(matrix), by_numpy]):
            residuals[side][str(index)] = matrix - (left[:, :16] * values[:16]) @ right[:16]
            vectors[side][str(index)] = left[:, :32]

    first, second = residuals
    _report("weights minus their rank-16 part", first, second)
    _report("the same in bfloat16", _cast(first, torch.bfloat16), _cast(second, torch.bfloat16))

    first, second = vectors
    aligned = {key: each * (each * first[key]).sum(0).sign() for key, each in second.items()}
    _report("singular vectors with equal signs", first, aligned, is_buffer=True)
    _report("singular vectors", first, second, is_buffer=True)


def _compare_fine_tuned(base: Tensors, model: Any, name: str) -> None:
    tokens = AutoTokenizer.from_pretrained(name)("All sites train one model.", return_tensors="pt")
    model.requires_grad_(True)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-5)
    tuned = {key: tensor.detach() for key, tensor in model.named_parameters()}

    for step in range(1, 6):
        optimizer.zero_grad()
        model(**tokens).last_hidden_state[..., 0].square().mean().backward()
        optimizer.step()
        if step in (1, 5):
            _report(f"Adam with a rate of 1e-5, step {step}", base, tuned)
            _report("the same in bfloat16", base, _cast(tuned, torch.bfloat16))


def _rotary_table(positions: int, dtype: Any) -> Any:
    frequencies = 1 / 10_000 ** (torch.arange(0, 64, 2, dtype=dtype) / 64)
    return torch.outer(torch.arange(positions, dtype=dtype), frequencies).cos().float()


def _cast(tensors: Tensors, dtype: Any) -> Tensors:
    return {key: tensor.to(dtype) for key, tensor in tensors.items()}


def _report(label: str, original: Tensors, other: Tensors, *, is_buffer: bool = False) -> None:
    largest = seconds = 0.0
    reported = 0
    for key, tensor in original.items():
        summary = ValueSummary.of(tensor)
        started = time.process_time()
        reported += not summary.matches(other[key], is_buffer=is_buffer)
        seconds += time.process_time() - started
        largest = max(largest, min(summary.distances(other[key].reshape(-1))))
    print(f"{label:36} {largest:8.1e} {reported:4} of {len(original):<4} {seconds:5.1f} s")


if __name__ == "__main__":
    main()
