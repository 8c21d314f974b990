"""The aggregators and the training loop of ByzFL 0.0.11 (dependency group `byzfl`)."""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from typing import Any


def load_byzfl() -> tuple[Any, Any]:
    """Import ByzFL's aggregator modules without its `__init__`, which needs torchvision."""
    spec = find_spec("byzfl")
    if spec is None:
        raise ModuleNotFoundError("byzfl is not installed: pip install --group byzfl")

    # Register an empty package in its place, so that only the submodules are executed.
    package = ModuleSpec("byzfl", loader=None, is_package=True)
    package.submodule_search_locations = spec.submodule_search_locations
    sys.modules["byzfl"] = module_from_spec(package)

    aggregators = import_module("byzfl.aggregators.aggregators")
    preaggregators = import_module("byzfl.aggregators.preaggregators")
    return aggregators, preaggregators


class Training:
    """ByzFL's clients, server and attacker, as in its train.py. Call `load_byzfl` first.

    There is one loader per honest client. `pipeline` has the form "NNM + TrMean".
    """

    def __init__(
        self, loaders: list[Any], pipeline: str, attack: str, f: int, settings: dict[str, Any]
    ) -> None:
        byzfl = import_module("byzfl.fed_framework")
        stages = [{"name": name, "parameters": {"f": f}} for name in pipeline.split(" + ")]
        defaults = {
            "device": "cpu",
            "optimizer_name": "SGD",
            "momentum": 0.0,
            "weight_decay": 0.0,
            "milestones": [],
            "learning_rate_decay": 1.0,
            "LabelFlipping": False,
            "nb_labels": 10,
            "store_per_client_metrics": False,
            "pre_agg_list": stages[:-1],
        }
        settings = defaults | settings

        self._clients = [
            byzfl.Client(settings | {"training_dataloader": loader}) for loader in loaders
        ]
        self.server = byzfl.Server(settings | {"aggregator_info": stages[-1]})
        self._attacker = byzfl.ByzantineClient({"name": attack, "parameters": {}, "f": f})

    def run_round(self) -> None:
        for client in self._clients:
            client.set_model_state(self.server.get_dict_parameters())
            client.compute_gradients()
        honest = [client.get_flat_gradients_with_momentum() for client in self._clients]
        byzantine = self._attacker.apply_attack(honest)
        self.server.update_model_with_gradients(honest + byzantine)
