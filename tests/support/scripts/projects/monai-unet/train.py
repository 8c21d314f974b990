"""Train a MONAI U-Net with the Dice loss to segment synthetic scans."""

# ruff: noqa: E402 (MONAI must be imported after the workaround)
import numpy as np
import torch

torch.jit.interface = lambda cls: cls  # MONAI 1.6 uses this decorator, which PyTorch 2.16 removed

from monai.data import DataLoader, Dataset, create_test_image_2d
from monai.losses import DiceLoss
from monai.metrics import DiceMetric
from monai.networks.nets import UNet
from monai.transforms import Compose, EnsureChannelFirstd, RandFlipd, RandRotate90d

import comlad  # comlad

KEYS = ("image", "mask")
ACCELERATOR = "cuda" if torch.cuda.is_available() else "cpu"


def make_scans(count, seed):
    state = np.random.RandomState(seed)
    settings = {"num_objs": 4, "rad_max": 12, "noise_max": 1.5, "num_seg_classes": 1}
    pairs = (create_test_image_2d(64, 64, random_state=state, **settings) for _ in range(count))
    return [{"image": image.astype(np.float32), "mask": mask} for image, mask in pairs]


def build_model():
    sizes = {"channels": (8, 16, 32), "strides": (2, 2), "num_res_units": 2}
    return UNet(spatial_dims=2, in_channels=1, out_channels=1, **sizes)


def train_one_epoch(model, loader, optimizer):
    model.train()
    loss = DiceLoss(sigmoid=True)
    for batch in loader:
        optimizer.zero_grad()
        loss(model(batch["image"].to(ACCELERATOR)), batch["mask"].to(ACCELERATOR)).backward()
        optimizer.step()


@torch.no_grad()
def evaluate(model, loader):
    model.eval()
    dice = DiceMetric()
    for batch in loader:
        dice(model(batch["image"].to(ACCELERATOR)).cpu() > 0, batch["mask"])
    return {"dice": dice.aggregate().item()}


def main():
    model = build_model().to(ACCELERATOR)
    optimizer = torch.optim.Adam(model.parameters(), lr=5e-3)
    add_channel = EnsureChannelFirstd(KEYS, channel_dim="no_channel")
    augment = Compose([add_channel, RandFlipd(KEYS, prob=0.5), RandRotate90d(KEYS, prob=0.5)])

    def score(model):
        return evaluate(model, test_loader)

    with comlad.join(model, evaluate=score, state={"optimizer": optimizer}) as run:  # comlad
        scans = make_scans(64, seed=run.device)  # comlad
        loader = DataLoader(Dataset(scans[:48], augment), batch_size=4, shuffle=True)
        test_loader = DataLoader(Dataset(scans[48:], add_channel), batch_size=16)
        for round in run:  # comlad
            train_one_epoch(model, loader, optimizer)
            round.send(samples=len(loader.dataset))  # comlad


if __name__ == "__main__":
    main()
