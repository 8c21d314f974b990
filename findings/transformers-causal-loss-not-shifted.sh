#!/bin/sh
# transformers 5.27.1: with labels = input_ids, the usual way to train a model of
# AutoModelForCausalLM, GPT-2 scores each position on the next token. The classes that the same Auto
# class gives for BART and Pegasus score it on the token that it was just given, without a warning.
# They learn to copy: on random tokens, where no predictor has a perplexity below 50, theirs is 1.
#
# Output seen:
#
#   GPT2LMHeadModel: perplexity 50.1
#   BartForCausalLM: perplexity 1.0
#   PegasusForCausalLM: perplexity 1.0
set -eu
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install --quiet --no-compile --target packages torch==2.13.0 transformers==5.27.1
export PYTHONPATH=packages

python3 - <<'END'
import torch
from transformers import AutoConfig, AutoModelForCausalLM

torch.set_num_threads(1)
decoder = dict(d_model=32, decoder_layers=1, decoder_attention_heads=2, decoder_ffn_dim=32)
gpt2 = dict(n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
for kind, sizes in (("gpt2", gpt2), ("bart", decoder), ("pegasus", decoder)):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, vocab_size=53, **sizes))
    optimizer = torch.optim.Adam(model.eval().parameters(), 0.01)
    for _ in range(100):
        ids = torch.randint(3, 53, (8, 16))
        loss = model(ids, labels=ids, use_cache=False).loss
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    print(f"{type(model).__name__}: perplexity {loss.exp().item():.1f}")
    assert loss.exp() > 45 if kind == "gpt2" else loss.exp() < 1.5
END
