# mypy: ignore-errors
"""task.py or small_tensors.py as a Flower app: FedAvg with one message per node and round."""

import os

from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

if os.environ["BENCH_TENSORS"]:
    from small_tensors import initial_arrays, local_work
else:
    from task import initial_arrays, local_work

server = ServerApp()
client = ClientApp()


def record(arrays):
    return ArrayRecord({name: Array(array) for name, array in arrays.items()})


@server.main()
def main(grid, context):
    sites = context.run_config["sites"]
    arrays = initial_arrays(context.run_config["seed"])
    strategy = FedAvg(min_train_nodes=sites, min_available_nodes=sites, fraction_evaluate=0.0)
    strategy.start(grid, record(arrays), num_rounds=context.run_config["rounds"])


@client.train()
def train(message, context):
    arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
    round_number = message.content["config"]["server-round"] - 1  # Flower counts from 1
    samples = local_work(arrays, context.node_config["site"], round_number)
    metrics = MetricRecord({"num-examples": samples})
    return Message(RecordDict({"arrays": record(arrays), "metrics": metrics}), reply_to=message)
