#!/bin/sh
# transformers 5.27.1, peft 0.22.0: on a base in bfloat16, peft trains and saves a LoRA adapter in
# float32. Its own loader restores that model exactly. from_pretrained of transformers accepts the
# same directory, but rounds the adapter to bfloat16 without a warning, and computes other logits
# than the model that was saved.
#
# Output seen:
#
#   AutoPeftModelForCausalLM: adapter in torch.float32, same logits: True
#   AutoModelForCausalLM: adapter in torch.bfloat16, same logits: False
set -eu
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install --quiet --no-compile --target packages torch==2.13.0 transformers==5.27.1 \
  peft==0.22.0
export PYTHONPATH=packages

python3 - <<'END'
import torch
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

torch.manual_seed(0)
sizes = dict(hidden_size=64, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2)
LlamaForCausalLM(LlamaConfig(vocab_size=50, **sizes)).bfloat16().save_pretrained("base")
lora = LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
saved = get_peft_model(AutoModelForCausalLM.from_pretrained("base"), lora).eval()
saved.save_pretrained("adapter")
ids = torch.randint(50, (4, 16))
for loader, expected in (
    (AutoPeftModelForCausalLM, (torch.float32, True)),
    (AutoModelForCausalLM, (torch.bfloat16, False)),
):
    model = loader.from_pretrained("adapter")
    (dtype,) = {value.dtype for name, value in model.named_parameters() if "lora" in name}
    same = torch.equal(model(ids).logits, saved(ids).logits)
    print(f"{loader.__name__}: adapter in {dtype}, same logits: {same}")
    assert (dtype, same) == expected
END
