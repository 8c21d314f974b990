"""Predict a round's processing time: everything but training and the transfer of its messages.

The costs are constants, so that estimates and simulated runs are the same on every machine. They
are nanoseconds on `REFERENCE_MACHINE` for float32 models with 10 to 20 million parameters.
`benchmarks.codec_costs` measures those of the compressors. The others are fitted to whole
rounds, which `benchmarks.estimate rounds` compares with the predictions.
"""

from typing import NamedTuple

from comlad.algorithms.compression import (
    ChunkQuantization,
    Compressor,
    Identity,
    Natural,
    Qsgd,
    RandomSparsification,
    RoundRobin,
    ScaledSign,
    Sparsifier,
    StochasticQuantization,
    TernGrad,
    TopK,
    chain_stages,
    expected_size,
    mask_scope,
)
from comlad.rounds.stages.method import StateLayout
from comlad_server.training.stages.method import Method

REFERENCE_MACHINE = "a 2 GHz Xeon"

# Per parameter, on a device.
_LOAD_MODEL_NS = 5.0
_FORM_UPDATE_NS = 8.0
_ESTIMATOR_NS = 6.0  # for each vector of the estimator's state
_SAVE_NS = 4.0  # for each vector that is written and synced to disk
# Per parameter, on the server.
_STEP_NS = 5.0
_FIND_CHANGES_NS = 4.0  # for a model update with indices
# Per value of a message.
_SUM_NS = 2.0
_SCATTER_NS = 24.0  # a device applies a sparse model update
_INDEX_NS = 30.0  # the server merges or encodes indices that no shared mask determines
_TRACK_CHANGE_NS = 22.0  # the server's error feedback for a downlink without a shared mask
# Per byte of a message, on a device. The server handles its bytes while they travel.
_TRANSPORT_NS = 1.0


class _StageCost(NamedTuple):
    """The nanoseconds of a compressor's stage per sent value, and per input value for `scan`."""

    encode: float
    decode: float
    scan: float = 0.0


_STAGE_COSTS: dict[type, _StageCost] = {
    Identity: _StageCost(encode=0, decode=0),
    ChunkQuantization: _StageCost(encode=11, decode=4),
    Natural: _StageCost(encode=83, decode=43),
    Qsgd: _StageCost(encode=69, decode=32),
    ScaledSign: _StageCost(encode=14, decode=7),
    StochasticQuantization: _StageCost(encode=27, decode=8),
    TernGrad: _StageCost(encode=31, decode=8),
    RandomSparsification: _StageCost(encode=42, decode=11),
    RoundRobin: _StageCost(encode=13, decode=9),
    TopK: _StageCost(encode=39, decode=11, scan=5.7),
}


class DeviceSeconds(NamedTuple):
    """A device's processing time in one round.

    Attributes:
        messages: Receiving and applying the model, and handing the reply to the network.
        compression: Forming the update, running the estimator, and encoding its result.
        saving: Writing the state to disk, apart from any state of a script's own.
    """

    messages: float = 0.0
    compression: float = 0.0
    saving: float = 0.0

    @property
    def total(self) -> float:
        return self.messages + self.compression + self.saving


class _MessageCost(NamedTuple):
    """The nanoseconds that one message takes. `transport` is spent on the device."""

    encode: float
    decode: float
    transport: float


def device_seconds(method: Method, state: StateLayout) -> DeviceSeconds:
    """Predict the time of a device that keeps this state and has a machine to itself."""
    upload = _upload_cost(method)
    download = _download_cost(method)
    transport_ns = download.transport + upload.transport
    messages_ns = _LOAD_MODEL_NS * method.width + download.decode + transport_ns

    estimator_ns = _ESTIMATOR_NS * state.estimator.state_size.device
    compression_ns = (_FORM_UPDATE_NS + estimator_ns) * method.width + upload.encode

    saving_ns = 0.0
    if state.has_training_state:
        saving_ns = _SAVE_NS * state.vector_count * method.width
    return DeviceSeconds(messages_ns / 1e9, compression_ns / 1e9, saving_ns / 1e9)


def server_seconds(method: Method) -> float:
    """Predict the server's time to average the replies of all devices, and to encode the model."""
    upload = _upload_cost(method)
    download = _download_cost(method)
    once_ns = _STEP_NS * method.width + download.encode
    return (method.device_count * upload.decode + once_ns) / 1e9


def _upload_cost(method: Method) -> _MessageCost:
    """The cost of a reply. Its decoding includes adding it to the server's sum."""
    count = method.width
    encode_ns = 0.0
    decode_ns = 0.0
    for stage in chain_stages(method.compressor):
        cost = _stage_cost(stage)
        encode_ns += cost.scan * count
        if isinstance(stage, Sparsifier):
            count = stage.kept_count(count)
        encode_ns += cost.encode * count

        if mask_scope(stage) == "round":  # the server derives one mask for all replies
            decode_ns += cost.decode * count / method.device_count
        elif isinstance(stage, Sparsifier):
            decode_ns += (cost.decode + _INDEX_NS) * count
        else:
            decode_ns += cost.decode * count

    decode_ns += _SUM_NS * count
    size = expected_size(method.compressor, method.width)
    return _MessageCost(encode_ns, decode_ns, _TRANSPORT_NS * (size.values + size.indices))


def _download_cost(method: Method) -> _MessageCost:
    """The cost of a round's model. The server encodes it once for all devices."""
    downlink = method.downlink
    dimension = method.local.objective.dimension
    changed = method.expected_changes(method.device_count)
    if downlink.settings.bits is None:
        count = changed if downlink.settings.delta else dimension
        transport_ns = _TRANSPORT_NS * count * method.dtype.itemsize
        return _MessageCost(encode=0, decode=0, transport=transport_ns)

    count, size = downlink.expected_update(dimension, changed)
    cost = _stage_cost(downlink.settings.quantizer)
    encode_ns = cost.encode * count
    decode_ns = cost.decode * count
    if downlink.mask_compressor is None:
        encode_ns += _TRACK_CHANGE_NS * count
    if count < dimension:
        decode_ns += _SCATTER_NS * count
    if size.indices:
        encode_ns += _FIND_CHANGES_NS * dimension + _INDEX_NS * count
        decode_ns += _STAGE_COSTS[TopK].decode * count
    return _MessageCost(encode_ns, decode_ns, _TRANSPORT_NS * (size.values + size.indices))


def _stage_cost(stage: Compressor) -> _StageCost:
    match stage:
        case Identity(dtype="float16"):
            return _StageCost(encode=48, decode=6)
        case Identity(dtype="bfloat16"):
            return _StageCost(encode=20, decode=1.6)
        case ChunkQuantization(bits=1):
            return _StageCost(encode=4.5, decode=2.5)
        case RandomSparsification() if mask_scope(stage) != "none":
            return _StageCost(encode=63, decode=62)
        case _:
            stand_in = TopK if isinstance(stage, Sparsifier) else ChunkQuantization
            return _STAGE_COSTS.get(type(stage), _STAGE_COSTS[stand_in])
