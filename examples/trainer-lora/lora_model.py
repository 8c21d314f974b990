"""The language model in base/, with a new LoRA adapter."""

from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

base = AutoModelForCausalLM.from_pretrained("base", dtype="float32")
model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
