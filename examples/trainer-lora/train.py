"""Fine-tune a language model on the Python language reference with LoRA and the Trainer."""

from pydoc_data.topics import topics

import transformers
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import comlad  # comlad

MODEL = "EleutherAI/pythia-14m"
LENGTH = 64

transformers.logging.disable_progress_bar()


class SingleGpuArguments(TrainingArguments):
    """By default, the Trainer would use all GPUs, and multiply the batch size by their number."""

    @property
    def n_gpu(self):
        return min(super().n_gpu, 1)


def build_model():
    # On a GPU, transformers would otherwise download kernels from the Hub.
    base = AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32", use_kernels=False)
    transformers.set_seed(0)  # the adapters start with random weights
    return get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))


def make_sequences(texts):
    tokens = AutoTokenizer.from_pretrained(MODEL)(" ".join(" ".join(texts).split())).input_ids
    chunks = (tokens[start : start + LENGTH] for start in range(0, len(tokens) - LENGTH, LENGTH))
    return [{"input_ids": chunk, "labels": chunk} for chunk in chunks]


def make_trainer(model, train_set, test_set, seed):
    arguments = SingleGpuArguments(
        max_steps=8,
        per_device_train_batch_size=4,
        learning_rate=5e-4,
        lr_scheduler_type="constant",
        seed=seed,
        save_strategy="no",
        dataloader_pin_memory=False,
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=train_set, eval_dataset=test_set)
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def main():
    model = build_model()
    sequences = make_sequences(topics.values())
    train_set, test_set = sequences[:-16], sequences[-16:]

    def evaluate(model):
        trainer = make_trainer(model, train_set, test_set, seed=0)
        return {"loss": trainer.evaluate()["eval_loss"]}

    with comlad.join(model, evaluate=evaluate) as run:  # comlad
        train_set = train_set[run.device :: run.device_count]  # comlad
        for round in run:  # comlad
            # With a fixed seed, train() would draw the same eight batches in every round.
            trainer = make_trainer(model, train_set, test_set, seed=round.number)  # comlad
            trainer.train()
            round.send(samples=len(train_set))  # comlad


if __name__ == "__main__":
    main()
