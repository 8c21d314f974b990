"""The training script of every site, including FLTrust's trusted site."""

import numpy as np
from tasks import TASKS, current_run, federation

import comlad

# Attackers claim this many samples, so they get the largest weight that the default cap allows.
CLAIMED_SAMPLES = 10**6


def main():
    settings = current_run()
    task = TASKS[settings.task]
    data = federation(settings.task, settings.scenario, settings.seed)
    network = task.network(settings.seed)

    with comlad.join(network.model) as run:
        is_trusted = run.device == run.config.get("trusted")
        samples = data.server if is_trusted else data.sites[run.device]
        epochs = run.config["trusted_epochs"] if is_trusted else 1
        is_attacker = settings.attack != "none" and run.device in task.attackers and not is_trusted
        for round in run:
            rng = np.random.default_rng([settings.seed, run.device, round.number])
            task.train(network, samples, rng, epochs)
            round.send(samples=CLAIMED_SAMPLES if is_attacker else len(samples.labels))


if __name__ == "__main__":
    main()
