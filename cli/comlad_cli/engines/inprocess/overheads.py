"""The times that the simulated clock does not include: the setup, and an untimed aggregation."""

import math
from collections.abc import Sequence
from functools import cache
from statistics import median

from comlad.errors import Notice
from comlad.links.link import packet_bytes
from comlad.wire.arrays import encode_dataset
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.distribution import subsets_for, training_data
from comlad_server.setup.prepared import PreparedRun

# One each for TCP, TLS, Join, the request for the dataset, and Ready.
_SETUP_ROUND_TRIPS = 5
# An aggregation deserves a warning if it exceeds both this time and this share of a round.
_MIN_AGGREGATION_S = 0.05
_MIN_AGGREGATION_SHARE = 0.1


def setup_seconds(prepared: PreparedRun, simulation: Simulation) -> float | None:
    """The simulated time before round 0; None if the run has no simulated clock.

    The server first computes the reference gradients of its audits. Each process then connects,
    downloads its compressed samples at the mean rate of its link, and computes one gradient to
    compare its rounding. The time to start Python and to read and compress files is not included.
    """
    fleet = prepared.fleet
    if fleet is None or simulation.arrivals.now is None:
        return None

    @cache
    def dataset_bytes(subsets: Sequence[int]) -> float:
        if prepared.experiment.uses_scripts:  # their samples never cross the network
            return 0
        return packet_bytes(encode_dataset(training_data(prepared, subsets)).digest().size)

    links = fleet.network.links(len(fleet.computers), fleet.seed)
    processes = simulation.all_processes
    server_share = fleet.network.server_link().down.capacity.bytes_per_s / len(processes)
    join_seconds = []
    for process in processes:
        link = links[process[0]]
        seconds = _SETUP_ROUND_TRIPS * (link.up.delay_s + link.down.delay_s)
        bytes_per_s = min(link.down.capacity.bytes_per_s, server_share)
        if bytes_per_s < math.inf:  # avoids compressing the samples if their size does not matter
            seconds += dataset_bytes(subsets_for(prepared, process)) / bytes_per_s
        join_seconds.append(seconds + fleet.computers[process[0]].seconds)

    reference_seconds = simulation.setup_gradients * (fleet.server_gradient_s or 0.0)
    return reference_seconds + max(join_seconds)


def aggregation_warnings(prepared: PreparedRun, simulation: Simulation) -> list[Notice]:
    """Warn if the simulated clock has charged nothing for a slow aggregation.

    Warns:
        aggregation-not-simulated: The simulated time omits the server's aggregation, although it is
            slow.
            Fix: Set `network.server.aggregate_s` to the measured time in the message.
    """
    fleet = prepared.fleet
    now = simulation.arrivals.now
    if fleet is None or fleet.aggregate_s is not None or not now:
        return []

    measured_s = median(simulation.aggregation_seconds or [0.0])
    round_s = now / max(simulation.session.state.round, 1)
    if measured_s < max(_MIN_AGGREGATION_S, _MIN_AGGREGATION_SHARE * round_s):
        return []
    return [
        Notice(
            "aggregation-not-simulated",
            f"the simulated time omits the server's aggregation, which took {measured_s:.2f} s per "
            "round on this machine; set network.server.aggregate_s",
        )
    ]
