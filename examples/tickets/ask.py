"""Load the adapter without comlad, and count its correct answers to the held-out tickets."""

import json
from pathlib import Path

from peft import AutoPeftModelForCausalLM
from transformers import AutoTokenizer

model = AutoPeftModelForCausalLM.from_pretrained("out/chat/fine-tuned", dtype="float32")
tokenizer = AutoTokenizer.from_pretrained("out/chat/fine-tuned")

lines = Path("held-out.jsonl").read_text("utf-8").splitlines()
chats = [json.loads(line)["messages"] for line in lines]
queues = [chat[-1]["content"] for chat in chats]

tokenizer.padding_side = "left"
prompts = tokenizer.apply_chat_template(
    [chat[:-1] for chat in chats],
    add_generation_prompt=True,
    padding=True,
    return_dict=True,
    return_tensors="pt",
)


def report(name):
    tokens = model.generate(**prompts, max_new_tokens=4, do_sample=False)
    new_tokens = tokens[:, prompts.input_ids.shape[1] :]
    answers = tokenizer.batch_decode(new_tokens, skip_special_tokens=True)
    correct = sum(answer == queue for answer, queue in zip(answers, queues, strict=True))
    print(f"{name}: {correct} of {len(queues)} correct")


with model.disable_adapter():
    report("base model")
report("with adapter")
