"""The gRPC service for devices, and the stream of each connected device process.

broadcast  Dispatcher.open_round → Stream.send_round → Outbox → gRPC
reply      gRPC → TrainCall → Receiver.receive → Inbox.receive, in `comlad_server.training`
"""
