"""SCAFFOLD (Karimireddy et al., ICML 2020, Algorithm 1, option II) for non-IID linear regression.

Many local steps pull each site toward its own optimum, so FedAvg converges to the wrong model.
SCAFFOLD corrects each step by c − c_i. A site keeps its control variate c_i as state, and c, the
mean of all c_i, travels in the model.
"""

import numpy as np

import comlad  # comlad

SITES = 4
FEATURES = 5
LOCAL_STEPS = 20
LEARNING_RATE = 0.02
NEEDS_GLOBAL_MODEL = "SCAFFOLD needs the global model; remove overlap and error feedback"


def build_model():
    return {
        "weights": np.zeros(FEATURES),
        "control": np.zeros(FEATURES),  # c, without the changes of the last round
        "control_change": np.zeros(FEATURES),  # the mean change of c_i in the last round
        "shares": np.zeros(SITES),  # 1 / S for each of the S sites that counted in the last round
    }


def load_data(site):
    """Each site has its own feature scale, and its own relation between features and labels."""
    rng = np.random.default_rng(site)
    features = (1 + site / 2) * rng.normal(size=(200, FEATURES))
    return features, features @ rng.normal(size=FEATURES)


def train(model, own_control, site, features, labels):
    # The server averages over the sites that count in a round, but c is a mean over all sites.
    if model["shares"].any():
        counted_sites = np.rint(1 / model["shares"].max())
        model["control"] += counted_sites / SITES * model["control_change"]

    start = model["weights"].copy()
    for _ in range(LOCAL_STEPS):
        gradient = features.T @ (features @ model["weights"] - labels) / len(labels)
        model["weights"] -= LEARNING_RATE * (gradient + model["control"] - own_control)

    mean_step = (start - model["weights"]) / (LOCAL_STEPS * LEARNING_RATE)
    model["control_change"] = mean_step - model["control"]
    model["shares"] = np.eye(SITES)[site]
    own_control += model["control_change"]


def main():
    model = build_model()
    own_control = np.zeros(FEATURES)

    def evaluate(model):
        return {"loss": np.mean((features @ model["weights"] - labels) ** 2)}

    with comlad.join(model, evaluate=evaluate, state={"control": own_control}) as run:  # comlad
        features, labels = load_data(run.device)  # comlad
        for round in run:  # comlad
            if not round.has_global_model:  # comlad
                raise SystemExit(NEEDS_GLOBAL_MODEL)  # comlad
            train(model, own_control, run.device, features, labels)  # comlad
            round.send()  # comlad


if __name__ == "__main__":
    main()
