"""Resources of one operating-system process: memory, cores, signals, logs and gRPC settings."""
