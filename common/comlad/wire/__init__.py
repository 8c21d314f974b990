"""The wire format: encode messages, and validate and decode incoming ones.

No data from a peer is trusted until this package has validated it.
"""

from comlad.wire._arrays import (
    DatasetDigest,
    EncodedDataset,
    decode_dataset,
    decode_estimator_state,
    encode_dataset,
    encode_estimator_state,
    estimator_state_bound,
)
from comlad.wire._audited_states import (
    STATE_CHUNK_BYTES,
    count_state_message,
    encode_state_request,
    is_state_chunk,
    parse_state_chunk,
    state_chunks,
)
from comlad.wire._broadcast import Broadcast
from comlad.wire._chunks import Uploads
from comlad.wire._control import (
    DECLINED,
    MAX_JOIN_BYTES,
    PROCESS_KEY_BYTES,
    WORKING,
    ReadyClaims,
    Resume,
    encode_checkpoints,
    encode_finished,
    encode_join,
    encode_ready,
    parse_join,
    parse_ready,
    parse_request,
    parse_response,
)
from comlad.wire._inbox import Inbox
from comlad.wire._model_copy import ModelCopy, ModelMismatchError
from comlad.wire._pieces import MAX_MESSAGE_BYTES
from comlad.wire._reports import (
    check_metrics,
    decode_final_model,
    encode_final_model,
    encode_report,
    is_report,
    parse_report,
)
from comlad.wire._round_decoder import RoundDecoder
from comlad.wire._uplink import (
    ends_reply,
    is_empty_reply,
    reply_bound,
    reply_messages,
    reply_size,
    transport_bound,
)
from comlad.wire._welcome import (
    Welcome,
    decode_welcome,
    encode_scaled_problem,
    encode_welcome,
    shared_welcome,
    with_scaled_problem,
)

__all__ = [
    "DECLINED",
    "MAX_JOIN_BYTES",
    "MAX_MESSAGE_BYTES",
    "PROCESS_KEY_BYTES",
    "STATE_CHUNK_BYTES",
    "WORKING",
    "Broadcast",
    "DatasetDigest",
    "EncodedDataset",
    "Inbox",
    "ModelCopy",
    "ModelMismatchError",
    "ReadyClaims",
    "Resume",
    "RoundDecoder",
    "Uploads",
    "Welcome",
    "check_metrics",
    "count_state_message",
    "decode_dataset",
    "decode_estimator_state",
    "decode_final_model",
    "decode_welcome",
    "encode_checkpoints",
    "encode_dataset",
    "encode_estimator_state",
    "encode_final_model",
    "encode_finished",
    "encode_join",
    "encode_ready",
    "encode_report",
    "encode_scaled_problem",
    "encode_state_request",
    "encode_welcome",
    "ends_reply",
    "estimator_state_bound",
    "is_empty_reply",
    "is_report",
    "is_state_chunk",
    "parse_join",
    "parse_ready",
    "parse_report",
    "parse_request",
    "parse_response",
    "parse_state_chunk",
    "reply_bound",
    "reply_messages",
    "reply_size",
    "shared_welcome",
    "state_chunks",
    "transport_bound",
    "with_scaled_problem",
]
