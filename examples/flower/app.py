import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from comlad.adapters.flower import RobustStrategy

server = ServerApp()
client = ClientApp()


@server.main()
def main(grid, context):
    strategy = RobustStrategy("trimmed-mean", f=2, min_train_nodes=10, fraction_evaluate=0.0)
    result = strategy.start(grid, ArrayRecord([np.zeros(5)]), num_rounds=20)
    print("model:", result.arrays["0"].numpy().round(2))


@client.train()
def train(message, context):
    node = context.node_config["partition-id"]
    inputs = np.random.default_rng(node).normal(size=(200, 5))
    model = message.content["arrays"]["0"].numpy()
    errors = inputs @ (model - [1, 2, 3, 4, 5])
    step = -0.5 * inputs.T @ errors / len(errors)
    trained = {0: model - 2 * step, 1: np.zeros(3)}.get(node, model + step)
    metrics = MetricRecord({"loss": float(np.mean(errors**2)), "num-examples": len(errors)})
    content = RecordDict({"arrays": ArrayRecord([trained]), "metrics": metrics})
    return Message(content, reply_to=message)
