# mypy: ignore-errors
"""task.py as a Flower app: FedAvg with one message per node and round."""

from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from task import build_model, local_work

server = ServerApp()
client = ClientApp()


def record(arrays):
    return ArrayRecord({name: Array(array) for name, array in arrays.items()})


@server.main()
def main(grid, context):
    sites, seed, rounds = (context.run_config[key] for key in ("sites", "seed", "rounds"))
    strategy = FedAvg(min_train_nodes=sites, min_available_nodes=sites, fraction_evaluate=0.0)
    strategy.start(grid, record(build_model(seed)[1]), num_rounds=rounds)


@client.train()
def train(message, context):
    arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
    number = message.content["config"]["server-round"] - 1
    samples = local_work(arrays, context.node_config["site"], number)
    metrics = MetricRecord({"num-examples": samples})
    return Message(RecordDict({"arrays": record(arrays), "metrics": metrics}), reply_to=message)
