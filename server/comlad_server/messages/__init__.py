"""The server's end of the wire format: encode Welcome and Round, and receive the replies.

Read `_broadcast.py` first, then `_inbox.py`. Both count the bytes of their messages.
"""

from comlad_server.messages._broadcast import Broadcast
from comlad_server.messages._inbox import (
    Inbox,
    ends_reply,
    expected_reply_size,
    is_empty_reply,
    reply_bound,
    reply_size,
    transport_bound,
)
from comlad_server.messages._welcome import encode_welcome, shared_welcome

__all__ = [
    "Broadcast",
    "Inbox",
    "encode_welcome",
    "ends_reply",
    "expected_reply_size",
    "is_empty_reply",
    "reply_bound",
    "reply_size",
    "shared_welcome",
    "transport_bound",
]
