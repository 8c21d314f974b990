"""The wire format that the server and the devices share: encoding and validation.

No data from a peer is trusted until it has been validated. training.proto defines the messages. A
round passes through four modules:

    comlad_server.training.broadcast        encodes the Round message
    comlad_device.connection.round_decoder  validates and decodes it
    comlad.wire.replies                     encodes the Reply message
    comlad_server.training.inbox            validates, decodes and counts it
"""
