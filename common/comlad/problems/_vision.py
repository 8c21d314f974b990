"""The problem kind "vision": fine-tune a pretrained image classifier."""

from dataclasses import dataclass
from typing import Literal

from comlad.config import require
from comlad.datasets import Data, Samples, data_error
from comlad.problems._neural_network import importing_extra
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Objective


@dataclass(frozen=True, slots=True, kw_only=True)
class Vision(Pretrained):
    """A pretrained image classifier from transformers or timm.

    f_k(x) is the mean cross-entropy of subset k. The classification head is replaced if it has the
    wrong number of classes, and is trained even with `lora`. Pixels must be uint8 or in [0, 1].
    Images are resized without cropping, and normalized as the model expects.

    Args:
        model: A model name on the Hugging Face Hub, such as "timm/resnet18.a1_in1k"; a directory;
            or FILE.py:FUNCTION, which returns a transformers or timm model.
        image_size: The height and width that images are resized to (default: the model's own).
        batch_norm: "train" updates BatchNorm's running statistics; "frozen" keeps the pretrained
            ones, also for training batches (default: "frozen" with `lora`, otherwise "train").
    """

    model: str = "facebook/dinov2-small"
    image_size: int | None = None
    batch_norm: Literal["train", "frozen"] | None = None

    def __post_init__(self) -> None:
        Pretrained.__post_init__(self)
        valid = self.image_size is None or 1 <= self.image_size <= 4096
        require(valid, "image_size", self.image_size, "must be from 1 to 4096 pixels")

    @property
    def trains_batch_norm(self) -> bool:
        return self.batch_norm == "train" if self.batch_norm else self.lora is None

    def read_source(self, source: str) -> Samples:
        samples = Pretrained.read_source(self, source)
        if len(shape := samples.features.shape[1:]) < 2:
            raise data_error(source, f"expected images, but samples have shape {shape}", "mismatch")
        return samples

    def objective(self, data: Data) -> Objective:
        with importing_extra():
            from comlad.problems._pytorch.images import ImageObjective

            return ImageObjective(data, self, self.image_size)
