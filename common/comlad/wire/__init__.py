"""The wire format: encode messages, and validate and decode incoming ones.

No data from a peer is trusted until this package has validated it.

Read training.proto first, which defines the messages. In a round, `_broadcast.py` encodes the
server's message, `_round_decoder.py` decodes it on a device, and `_uplink.py` handles the replies.
"""

from comlad.wire._arrays import (
    STATE_CHUNK_BYTES,
    DatasetDigest,
    EncodedDataset,
    count_state_message,
    decode_dataset,
    decode_estimator_state,
    decode_final_model,
    encode_dataset,
    encode_estimator_state,
    encode_final_model,
    encode_final_offer,
    encode_state_request,
    estimator_state_bound,
    parse_state_chunk,
    state_chunks,
    with_last_accepted,
)
from comlad.wire._broadcast import Broadcast
from comlad.wire._chunks import Uploads
from comlad.wire._control import (
    DECLINED,
    MAX_JOIN_BYTES,
    PROCESS_KEY_BYTES,
    WORKING,
    ReadyClaims,
    check_metrics,
    encode_checkpoints,
    encode_finished,
    encode_join,
    encode_ready,
    encode_report,
    parse_join,
    parse_ready,
    parse_report,
    parse_request,
    parse_response,
)
from comlad.wire._pieces import starts_with_event
from comlad.wire._round_decoder import ModelCopy, ModelMismatchError, RoundDecoder
from comlad.wire._run_id import RUN_ID_BYTES, UNRECORDED_RUN_ID, is_run_id
from comlad.wire._uplink import (
    Inbox,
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
    "PROCESS_KEY_BYTES",
    "RUN_ID_BYTES",
    "STATE_CHUNK_BYTES",
    "UNRECORDED_RUN_ID",
    "WORKING",
    "Broadcast",
    "DatasetDigest",
    "EncodedDataset",
    "Inbox",
    "ModelCopy",
    "ModelMismatchError",
    "ReadyClaims",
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
    "encode_final_offer",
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
    "is_run_id",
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
    "starts_with_event",
    "state_chunks",
    "transport_bound",
    "with_last_accepted",
    "with_scaled_problem",
]
