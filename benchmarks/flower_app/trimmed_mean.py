# mypy: ignore-errors
"""Print the CPU seconds and the peak bytes of Flower's `FedTrimmedAvg`, without any transport.

Usage: python trimmed_mean.py DEVICES TRIM SIZE...
"""

import logging
import re
import sys
import time
from pathlib import Path
from statistics import median

import numpy as np
from flwr.app import Array, ArrayRecord, Message, Metadata, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedTrimmedAvg

ROUNDS = 5


def reply(node, sizes, rng):
    arrays = {str(index): Array(rng.random(size, np.float32)) for index, size in enumerate(sizes)}
    content = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord({"num-examples": 1})}
    metadata = Metadata(
        run_id=1,
        message_id=str(node),
        src_node_id=node,
        dst_node_id=0,
        reply_to_message_id="request",
        group_id="1",
        created_at=time.time(),
        ttl=3600.0,
        message_type="train",
    )
    return Message(content=RecordDict(content), metadata=metadata)


def aggregation_seconds(devices, trim, sizes):
    rng = np.random.default_rng(0)
    replies = [reply(node, sizes, rng) for node in range(devices)]
    strategy = FedTrimmedAvg(beta=trim / devices)
    started = time.process_time()
    strategy.aggregate_train(1, replies)
    return time.process_time() - started


if __name__ == "__main__":
    logging.disable()
    devices, trim, *sizes = map(int, sys.argv[1:])
    seconds = median(aggregation_seconds(devices, trim, sizes) for _ in range(ROUNDS))
    peak_kib = re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]
    print(seconds, 1024 * int(peak_kib))
