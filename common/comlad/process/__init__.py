"""Resources of one operating-system process: memory, threads, signals, logs and gRPC settings."""
