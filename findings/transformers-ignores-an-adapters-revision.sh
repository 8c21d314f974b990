#!/bin/sh
# transformers 5.27.1, peft 0.22.0: an adapter records the commit of its base as `revision` in
# adapter_config.json, and peft's loader takes the base of that commit. from_pretrained of
# transformers reads the base's name from the same file, but not its revision: it puts the adapter
# on the branch main, so that the same directory gives another model once the base is updated.
#
# Output seen, with two commits of a model in a cache of the hub's layout:
#
#   AutoPeftModelForCausalLM: base of the recorded commit
#   AutoModelForCausalLM: base of the newest commit
set -eu
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install --quiet --no-compile --target packages torch==2.13.0 transformers==5.27.1 \
  peft==0.22.0
export PYTHONPATH=packages HF_HUB_CACHE="$work/cache" HF_HUB_OFFLINE=1

python3 - <<'END'
from pathlib import Path

import torch
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

torch.manual_seed(0)
sizes = dict(hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
cache, commits = Path("cache/models--example--base"), {"recorded": "a" * 40, "newest": "b" * 40}
bases = {name: LlamaForCausalLM(LlamaConfig(vocab_size=50, **sizes)) for name in commits}
for name, commit in commits.items():
    bases[name].save_pretrained(cache / "snapshots" / commit)
(cache / "refs").mkdir()
(cache / "refs/main").write_text(commits["newest"])

base = AutoModelForCausalLM.from_pretrained("example/base", revision=commits["recorded"])
adapted = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM"), revision=commits["recorded"])
adapted.save_pretrained("adapter", save_embedding_layers=False)
for loader, expected in ((AutoPeftModelForCausalLM, "recorded"), (AutoModelForCausalLM, "newest")):
    head = loader.from_pretrained("adapter").lm_head.weight
    (found,) = (name for name in bases if torch.equal(bases[name].lm_head.weight, head))
    print(f"{loader.__name__}: base of the {found} commit")
    assert found == expected
END
