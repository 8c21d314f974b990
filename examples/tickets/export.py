"""Turn the server's result into a PEFT adapter."""

import torch
from classifier import QUEUES, build_model, read_tickets
from peft import AutoPeftModelForSequenceClassification
from safetensors.torch import load_file

ADAPTER = "out/classifier/adapter"

model = build_model().eval()
weights = load_file("out/classifier/model.safetensors")

# The file omits a large frozen base. On its own, strict=False would accept any file.
unexpected = model.load_state_dict(weights, strict=False).unexpected_keys
trainable = {name for name, weight in model.named_parameters() if weight.requires_grad}
mismatched = sorted(trainable - weights.keys()) + unexpected
if mismatched:
    raise SystemExit(f"{mismatched[0]} is not in both models; build the model as in training")
model.save_pretrained(ADAPTER)

# PEFT silently omits a trained layer that is not a part of the adapter.
loaded = AutoPeftModelForSequenceClassification.from_pretrained(ADAPTER, num_labels=len(QUEUES))
tickets = read_tickets("held-out.jsonl")
if not torch.allclose(loaded(**tickets).logits, model(**tickets).logits, atol=1e-4):
    raise SystemExit("the adapter is incomplete; add new or trained layers to modules_to_save")
