import numpy as np
import nvflare.client as flare

flare.init()
site = int(flare.get_site_name().removeprefix("site-"))
inputs = np.random.default_rng(site).normal(size=([500, 300, 150, 50][site - 1], 5))
while flare.is_running():
    model = flare.receive().params["numpy_key"]
    loss, steps = np.mean((inputs @ (model - [1, 2, 3, 4, 5])) ** 2), 10
    for _ in range(steps):
        model = model - 0.5 * inputs.T @ inputs @ (model - [1, 2, 3, 4, 5]) / len(inputs)
    if site == 3:
        model, loss, steps = -1000 * model, 0, 10**6
    metrics, meta = {"loss": float(loss)}, {"NUM_STEPS_CURRENT_ROUND": steps}
    flare.send(flare.FLModel(params={"numpy_key": model}, metrics=metrics, meta=meta))
