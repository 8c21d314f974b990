#!/bin/sh
# transformers 5.27.1, kernels 0.19.3: once a model is on a CUDA GPU, train() and eval() fetch kernels
# from the Hub, even if the model was loaded from a directory with local_files_only=True. Offline
# they raise an error instead of keeping PyTorch's kernels. use_kernels=False prevents this, and was
# the default in transformers 5.0.0.
#
# The script needs no GPU: it patches the model's device and the GPU's compute capability. We have
# not run it on a real GPU.
#
# Output seen:
#
#   {}: Version 2 of 'kernels-community/rotary' is not available in the local cache and Hugging Face
#     Hub is in offline mode. Download the kernel while online first, or pass an explicit
#     `revision=<commit>`.
#   {'use_kernels': False}: works
set -eu
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install --quiet --no-compile --target packages torch==2.13.0 transformers==5.27.1 \
  kernels==0.19.3
export PYTHONPATH=packages HF_HUB_OFFLINE=1 HF_HOME="$work/cache"

python3 - <<'END'
from unittest.mock import patch

import torch
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

sizes = dict(hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2)
LlamaForCausalLM(LlamaConfig(vocab_size=50, **sizes)).save_pretrained("local")

for options, expected in (({}, "offline mode"), ({"use_kernels": False}, "works")):
    model = AutoModelForCausalLM.from_pretrained("local", local_files_only=True, **options)
    with (
        patch.object(LlamaForCausalLM, "device", torch.device("cuda")),
        patch("torch.cuda.get_device_capability", return_value=(8, 0)),
    ):
        try:
            model.train()
            model.eval()
            result = "works"
        except ValueError as error:
            result = str(error)
    print(f"{options}: {result}")
    assert expected in result
END
