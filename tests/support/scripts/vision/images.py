from peft import LoraConfig, get_peft_model
from torch import nn
from transformers import AutoModelForImageClassification


class Preprocess(nn.Module):
    """Turn grayscale images with pixels in [0, 1] into normalized RGB images."""

    def forward(self, images):
        images = nn.functional.interpolate(images, size=28, mode="bicubic")
        return (images.expand(-1, 3, -1, -1) - 0.45) / 0.226


def dinov2():
    model = AutoModelForImageClassification.from_pretrained("facebook/dinov2-small", num_labels=10)
    lora = LoraConfig(r=4, target_modules="all-linear", modules_to_save=["classifier"])
    return nn.Sequential(Preprocess(), get_peft_model(model, lora))
