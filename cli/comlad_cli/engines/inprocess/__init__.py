"""The in-process engine: the server's session and all devices in one process, without a network."""
