"""Train the adapter on text.txt."""

from pathlib import Path

import torch
from lora_model import model
from transformers import AutoTokenizer

import comlad

tokens = AutoTokenizer.from_pretrained("base").encode(Path("text.txt").read_text("utf-8"))
sequences = torch.tensor(tokens).unfold(0, size=64, step=64)
train_set, test_set = sequences[:-16], sequences[-16:]
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def evaluate(model):
    return {"loss": model(test_set, labels=test_set).loss}


with comlad.join(model, evaluate=evaluate, state={"optimizer": optimizer}) as run:
    own = train_set[run.device :: run.device_count]
    for round in run:
        torch.manual_seed(round.seed)
        for batch in own[torch.randint(len(own), (4, 2))]:  # 4 steps with 2 sequences each
            optimizer.zero_grad()
            model(batch, labels=batch).loss.backward()
            optimizer.step()
        round.send(samples=len(own))
