"""Train a linear digit classifier with scikit-learn."""

import numpy as np
from sklearn.datasets import load_digits
from sklearn.linear_model import SGDClassifier
from sklearn.model_selection import train_test_split

import comlad  # comlad

images, labels = load_digits(return_X_y=True)
x_train, x_test, y_train, y_test = train_test_split(images / 16, labels, random_state=0)


def build_model():
    model = SGDClassifier("log_loss", learning_rate="constant", eta0=0.1, random_state=0)
    # The first call allocates the weights.
    return model.partial_fit(np.zeros((1, 64)), [0], classes=range(10))


def weights(model):  # comlad
    return {"coef": model.coef_, "intercept": model.intercept_}  # comlad


def main():
    model = build_model()

    def evaluate(_weights):  # the model already holds these arrays
        return {"accuracy": model.score(x_test, y_test)}

    # partial_fit() updates these arrays in place. fit() would replace them.
    with comlad.join(weights(model), evaluate=evaluate) as run:  # comlad
        own = slice(run.device, None, run.device_count)  # comlad
        for round in run:  # comlad
            model.partial_fit(x_train[own], y_train[own])  # comlad
            round.send(samples=len(y_train[own]))  # comlad


if __name__ == "__main__":
    main()
