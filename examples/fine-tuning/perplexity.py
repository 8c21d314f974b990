"""Load the fine-tuned model without comlad, and print its perplexity on the held-out text."""

import math
from pathlib import Path

from peft import AutoPeftModelForCausalLM
from transformers import AutoTokenizer

model = AutoPeftModelForCausalLM.from_pretrained("out/notes/fine-tuned", dtype="float32")
tokenizer = AutoTokenizer.from_pretrained("out/notes/fine-tuned")

# A run evaluates at most 256 sequences by default. If the tokenizer adds a BOS token, as Llama's
# does, a run also starts every sequence with it.
ids = tokenizer(Path("held-out.txt").read_text("utf-8"), return_tensors="pt").input_ids
sequences = [each for each in ids.split(32, dim=1) if each.numel() > 1]  # problem.length = 32
total = sum(model(each, labels=each).loss.item() * (each.numel() - 1) for each in sequences)
print(math.exp(total / sum(each.numel() - 1 for each in sequences)))
