"""The server's validation loss, and its evaluation on the separate test samples."""

import numpy as np
from networks import CLASSES, cross_entropy
from tasks import current_run, federation, inverted, network_with


def validation_loss(model):
    settings = current_run()
    samples = federation(settings.task, settings.scenario, settings.seed).server
    logits = network_with(settings.task, model).logits(samples.features)
    return cross_entropy(logits, samples.labels)


def evaluate(model):
    """A site's accuracy is the test recall of each class, weighted by the site's class shares."""
    settings = current_run()
    data = federation(settings.task, settings.scenario, settings.seed)
    network = network_with(settings.task, model)
    recalls = _recalls(network, data.test)

    site_accuracies = []
    for site, samples in enumerate(data.sites[: data.honest_count]):
        is_odd = settings.scenario == "odd-site" and site == 0
        site_recalls = _recalls(network, inverted(data.test)) if is_odd else recalls
        site_accuracies.append(site_recalls[samples.labels].mean())
    return {
        "accuracy": recalls[data.test.labels].mean(),
        "worst_class": recalls.min(),
        "worst_site": min(site_accuracies),
        "first_site": site_accuracies[0],
    }


def _recalls(network, samples):
    is_correct = network.logits(samples.features).argmax(axis=1) == samples.labels
    correct = np.bincount(samples.labels, is_correct, minlength=CLASSES)
    return correct / np.bincount(samples.labels, minlength=CLASSES)
