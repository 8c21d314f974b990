"""A script with a GradScaler. The argument "never-undo" moves the scaler out of `state`.

The gradient is 2^13 in float16, whose largest number is below 2^16. The scale starts at 2^7, so it
must be halved five times, to 2^2, before a round succeeds.
"""

import sys

import torch

import comlad


def new_model() -> torch.nn.Module:
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def main(words: list[str]) -> None:
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=2**-13, momentum=1e-9)
    scaler = torch.amp.GradScaler("cpu", init_scale=2**7)
    state: dict[str, object] = {"optimizer": optimizer}
    never_undo: dict[str, object] = {}
    (never_undo if "never-undo" in words else state)["scaler"] = scaler

    with comlad.join(model, state=state, never_undo=never_undo) as run:
        for round in run:
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = model(torch.full((1, 1), 2.0**13)).float().sum()
            scale = scaler.get_scale()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()

            if scaler.get_scale() < scale:
                round.skip()
            else:
                round.send()


if __name__ == "__main__":
    main(sys.argv[1:])
