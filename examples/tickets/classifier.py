"""Route support tickets with MiniLM, a LoRA adapter and a new classification head."""

import json
from pathlib import Path

import torch
import transformers
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import comlad  # comlad

BASE_MODEL = "minilm"
QUEUES = ["billing", "delivery", "account"]
LOCAL_STEPS = 3
BATCH_SIZE = 6

transformers.logging.set_verbosity_error()  # the base model is expected to lack the head
transformers.logging.disable_progress_bar()


def build_model():
    torch.manual_seed(0)  # makes the initial head and adapter reproducible
    base = AutoModelForSequenceClassification.from_pretrained(BASE_MODEL, num_labels=len(QUEUES))
    # This task type makes the head a part of the adapter.
    return get_peft_model(base, LoraConfig(task_type="SEQ_CLS", r=4))


def read_tickets(path):
    lines = Path(path).read_text("utf-8").splitlines()
    chats = [json.loads(line)["messages"] for line in lines]
    texts = [ticket["content"] for _, ticket, _ in chats]
    labels = [QUEUES.index(answer["content"]) for _, _, answer in chats]

    tokenizer = AutoTokenizer.from_pretrained(BASE_MODEL)
    inputs = tokenizer(texts, padding=True, return_tensors="pt")
    return {**inputs, "labels": torch.tensor(labels)}


def main():
    model = build_model()
    train_set = read_tickets("tickets.jsonl")
    test_set = read_tickets("held-out.jsonl")
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trainable, lr=5e-3)

    def evaluate(model):
        output = model(**test_set)
        is_correct = output.logits.argmax(1) == test_set["labels"]
        return {"loss": output.loss, "accuracy": is_correct.float().mean()}

    with comlad.join(model, evaluate=evaluate, state={"optimizer": optimizer}) as run:  # comlad
        own = torch.arange(run.device, len(train_set["labels"]), run.device_count)  # comlad
        for round in run:  # comlad
            torch.manual_seed(round.seed)  # comlad
            model.train()
            for _ in range(LOCAL_STEPS):
                rows = own[torch.randperm(len(own))[:BATCH_SIZE]]
                batch = {name: column[rows] for name, column in train_set.items()}
                optimizer.zero_grad()
                model(**batch).loss.backward()
                optimizer.step()
            round.send(samples=len(own))  # comlad


if __name__ == "__main__":
    main()
