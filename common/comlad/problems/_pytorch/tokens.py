"""The objective of a language model, whose samples are token sequences."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

import numpy as np
import psutil
import torch
import torch.nn.functional as F

from comlad.config import is_reference, require
from comlad.datasets import IGNORED, PADDING, Data
from comlad.errors import ConfigError
from comlad.problems._neural_network import setting_error
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Floats, Indices, Vector
from comlad.problems._pytorch.huggingface import load_module, load_tokenizer, with_lora
from comlad.problems._pytorch.network import Forward
from comlad.problems._pytorch.objective import TorchObjective, joined
from comlad.problems._scores import HELD_OUT_LOSS
from comlad.problems._subsets import array_error

# The length of the sequences used to test a module.
_EXAMPLE_LENGTH = 4


class _Traits(NamedTuple):
    """The properties of a module, found by test runs."""

    ids: int  # the number of token ids that it accepts
    shifts: bool  # position i − 1 predicts label i, so the first label is unused
    looks_ahead: bool  # logits depend on later tokens


class TokenObjective(TorchObjective):
    """f_k(x) is the mean loss of the labelled tokens of subset k, times s_k m_k."""

    evaluation_samples = 256
    _problem: Pretrained

    def __init__(self, data: Data, problem: Pretrained, length: int) -> None:
        super().__init__(data, problem)
        ids = self.features
        labels = self.labels
        self.length = length
        if not (ids.dtype == labels.dtype == "i8" and ids.ndim == 2 and ids.shape == labels.shape):
            raise array_error("labels", "must match the token ids: int64 of shape (m, length)")
        example = np.tile(np.arange(min(_EXAMPLE_LENGTH, self.length)) % 2, (2, 1))
        self._start(example, example, example.shape, self.length / example.shape[1])
        self._traits: _Traits = self._network.traits
        self._vocabulary = self._network.output_shape[-1]
        for part in filter(None, (data.train, data.held_out)):
            self._check_tokens(part["features"], part["labels"])

    def with_flipped_labels(self) -> Self:
        flipped = self._vocabulary - 1 - self.labels
        return self._with_labels(np.where(self.labels == IGNORED, IGNORED, flipped))

    def token_ids(self, key: str, text: str | Sequence[int]) -> Indices:
        """Tokenize the `key` of a backdoor trigger; raises ConfigError if it does not fit."""
        if not self._traits.shifts or self._traits.looks_ahead:
            raise ConfigError("requires a causal language model", code="conflict")
        ids: Any = text
        if isinstance(text, str):
            tokenizer = load_tokenizer(self._problem)
            require(tokenizer is not None, key, text, "must be token ids: there is no tokenizer")
            ids = tokenizer(text, add_special_tokens=False)["input_ids"]
        count = min(self._traits.ids, self._vocabulary)
        fits = len(ids) > 0 and min(ids) >= 0 and max(ids) < count
        require(fits, key, text, f"must consist of tokens with ids from 0 to {count - 1}")
        return np.array(ids, np.int64)

    def continues(self, model: Vector, ids: Indices, labels: Indices) -> Floats:
        """Per sequence, 1 if greedy decoding yields all labels, otherwise 0; NaN if undefined."""

        def matches(batch: Forward) -> Any:
            (best, tokens) = batch.outputs[:, :-1].max(dim=-1)
            wanted = batch.targets[:, 1:]
            is_match = ((tokens == wanted) | (wanted == IGNORED)).all(dim=1).float()
            return is_match.masked_fill(best.isnan().any(dim=1), np.nan).cpu().numpy()

        return np.concatenate(self._batches(matches, model, ids, labels), dtype=np.float64)

    def evaluate(self, model: Floats) -> Mapping[str, float]:
        if not self.held_out:
            return {"loss": self.loss(model)}
        metrics, kept = self._evaluate_held_out(model, self._metric_inputs())
        with np.errstate(over="ignore"):
            metrics["perplexity"] = float(np.exp(metrics[HELD_OUT_LOSS]))
        return metrics | (self._problem.custom_metrics(*joined(kept)) if kept[0] else {})

    def _metric_inputs(self) -> Callable[[Forward], tuple[Any, ...]]:
        """A function that pads the logits and labels of a batch, if a custom metric needs them."""
        if (metric := self._problem.metric) is None:
            return lambda _: ()
        ids = self.held_out["features"]
        longest = int((ids != PADDING).sum(axis=1).max())
        # Joining the batches doubles their memory; use at most half of the host's.
        fitting = psutil.virtual_memory().total // (16 * longest * self._vocabulary)
        if len(ids) > fitting:
            reason = f"takes the logits of all {len(ids)} sequences, which do not fit into memory"
            raise setting_error("metric", metric, f"{reason}; set [evaluation] samples = {fitting}")

        def padded(batch: Forward) -> tuple[Any, ...]:
            right = 0, longest - batch.targets.shape[1]
            return F.pad(batch.outputs, (0, 0, *right)), F.pad(batch.targets, right, value=IGNORED)

        return padded

    def export(self, model: Vector, directory: Path) -> bool:
        problem = self._problem
        # An adapter refers to its base model by name, which a model from a function lacks.
        if problem.lora and not is_reference(problem.model):
            with self._evaluating(model) as replica:
                config = replica.module.peft_config["default"]
                config.base_model_name_or_path = problem.model
                config.revision = problem.revision
                replica.module.save_pretrained(directory, save_embedding_layers=False)
            (directory / "README.md").unlink(missing_ok=True)  # a template that leaks a local path
        elif not super().export(model, directory):
            return False
        if (tokenizer := load_tokenizer(problem)) is not None:
            tokenizer.save_pretrained(directory)
        return True

    def _build(self) -> Any:
        problem = self._problem
        module = load_module(problem, "AutoModelForCausalLM")
        limit = getattr(getattr(module, "config", None), "max_position_embeddings", None) or 0
        requirement = f"must be at most the model's context length ({limit})"
        require(not 0 < limit < self.length, "length", self.length, requirement)
        if getattr(module, "loss_type", "") is None:
            module.loss_type = "ForCausalLM"  # use transformers' default without its warning
        return with_lora(module, problem.lora, None if is_reference(problem.model) else "CAUSAL_LM")

    def _forward(self, module: Any, features: Vector, labels: Vector, device: Any) -> Forward:
        longest = int((features != PADDING).sum(axis=1).max())
        ids, targets = (torch.tensor(x[:, :longest], device=device) for x in (features, labels))
        mask = (ids != PADDING).long()
        ids = ids.clamp(min=0)
        base = module.get_base_model() if hasattr(module, "get_base_model") else module
        accepted = inspect.signature(base.forward).parameters
        if "labels" in accepted:
            options = {"use_cache": False} if "use_cache" in accepted else {}
            outputs = module(input_ids=ids, attention_mask=mask, labels=targets, **options)
            return Forward(outputs.logits, targets, lambda: outputs.loss)
        logits = module(ids)
        following = F.pad(targets[:, 1:], (0, 1), value=IGNORED).flatten()
        return Forward(
            logits, targets, lambda: F.cross_entropy(logits.flatten(0, 1).float(), following)
        )

    def _check(self, module: Any, example: Forward) -> _Traits:
        shape = tuple(getattr(example.outputs, "shape", ()))
        name = self._problem.model
        ids = example.targets.numpy()
        if shape[:-1] != ids.shape:
            reason = f"returned logits of shape {shape} for token ids of shape {ids.shape}"
            raise setting_error("model", name, f"{reason}; expected one row per token", "mismatch")
        loss = example.loss()
        if not (torch.is_tensor(loss) and loss.ndim == 0 and loss.requires_grad):
            reason = f"returned the loss {loss}; expected a scalar tensor"
            raise setting_error("model", name, reason, "wrong-type")
        other = ids.copy()
        first_only = np.full_like(ids, IGNORED)
        other[:, -1] = 1 - ids[:, -1]
        first_only[:, 0] = 0
        with torch.no_grad():
            one, two = (self._forward(module, x, first_only, "cpu") for x in (ids, other))
            # Not exactly 0 in a mixture of experts, where rounding depends on an expert's batch.
            change = (one.outputs - two.outputs)[:, :-1].abs().max() / one.outputs.abs().max()
            looks_ahead = bool(change > 64 * torch.finfo(one.outputs.dtype).eps)
            shifts = not one.loss() > 0  # the mean over zero tokens is NaN or 0
        # bfloat16 rounding can hide the change, so also ask transformers' attention layers.
        looks_ahead |= {x.is_causal for x in module.modules() if hasattr(x, "is_causal")} == {False}
        tables = [x.num_embeddings for x in module.modules() if hasattr(x, "num_embeddings")]
        if hasattr(module, "get_input_embeddings"):
            tables = [len(module.get_input_embeddings().weight)]
        return _Traits(max(tables, default=shape[-1]), shifts, looks_ahead)

    def _check_tokens(self, ids: Vector, labels: Vector) -> None:
        name = self._problem.model
        is_labelled = labels != IGNORED
        if not is_labelled[:, 1:].any(axis=1).all():
            raise array_error("labels", "has a sequence with no label after its first token")
        for what, values, count in (
            ("token id", ids[ids != PADDING], self._traits.ids),
            ("label", labels[is_labelled], self._vocabulary),
        ):
            if (wrong := values[(values < 0) | (values >= count)]).size:
                reason = f"accepts {what}s from 0 to {count - 1}, but the data contains {wrong[0]}"
                raise setting_error("model", name, reason, "mismatch")
        sees_labels = self._traits.looks_ahead or not self._traits.shifts
        if sees_labels and (ids == labels)[is_labelled].all():
            reason = "can see the tokens that it must predict, and would learn to copy them"
            fix = "use a causal model, or labels that differ from the input"
            raise setting_error("model", name, f"{reason}; {fix}", "conflict")

    def _terms(self, labels: Vector) -> int:
        return int((labels[:, int(self._traits.shifts) :] != IGNORED).sum())
