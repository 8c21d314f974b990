"""Train a digit classifier on the memory-mapped shards that the server assigns in each round."""

import numpy as np

import comlad  # comlad

STEPS = 10
BATCH_SIZE = 30
LEARNING_RATE = 0.5


def build_model():
    return {"weight": np.zeros((64, 10), np.float32), "bias": np.zeros(10, np.float32)}


def open_shard(name):
    """Map a file of records with the fields "image" and "label", without reading it."""
    return np.load(f"data/{name}.npy", mmap_mode="r")


def draw_batches(shards, seed):
    """List the (shard, row) indices of each batch. Every shard is equally likely."""
    rng = np.random.default_rng(seed)
    sizes = np.array([len(shard) for shard in shards])
    shard_indices = rng.integers(len(shards), size=(STEPS, BATCH_SIZE))
    rows = rng.integers(sizes[shard_indices])
    return np.stack([shard_indices, rows], axis=-1)


def load_batch(shards, indices):
    return np.array([shards[shard][row] for shard, row in indices])


def predict(model, records):
    return records["image"] @ model["weight"] + model["bias"]


def train_step(model, batch):
    """Take one SGD step on the cross-entropy loss."""
    logits = predict(model, batch)
    probabilities = np.exp(logits - logits.max(axis=1, keepdims=True))
    probabilities /= probabilities.sum(axis=1, keepdims=True)
    errors = probabilities - np.eye(10)[batch["label"]]
    model["weight"] -= LEARNING_RATE * batch["image"].T @ errors / len(batch)
    model["bias"] -= LEARNING_RATE * errors.mean(axis=0)


def evaluate(model):
    records = open_shard("test")
    return {"accuracy": np.mean(predict(model, records).argmax(axis=1) == records["label"])}


def main():
    model = build_model()

    with comlad.join(model, evaluate=evaluate) as run:  # comlad
        for round in run:  # comlad
            shards = [open_shard(f"shard-{k}") for k in round.subsets]  # comlad
            for indices in draw_batches(shards, round.seed):  # comlad
                train_step(model, load_batch(shards, indices))
            round.send()  # comlad


if __name__ == "__main__":
    main()
