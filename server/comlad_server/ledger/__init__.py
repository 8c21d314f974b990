"""The ledger: every byte of a run has a device, a direction, a layer and one purpose.

A `ByteCount` collects the bytes of one round, and the `Ledger` adds up the rounds. On a real
network, `comlad_server.network.socket_counters` adds the kernel's counts for TCP and the link.

docs/concepts/byte-accounting.md states the rules, and shows how to check them with tcpdump.
"""
