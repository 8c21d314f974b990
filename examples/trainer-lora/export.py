"""Save the server's result as a PEFT adapter."""

from lora_model import model
from safetensors.torch import load_file

trained = load_file("out/lora/model.safetensors")
for name, weight in model.named_parameters():
    if weight.requires_grad:
        weight.data = trained[name]
model.save_pretrained("out/lora/adapter")
