"""Read and validate configuration: TOML tables, overrides and command-line options.

A dataclass defines the keys and types of each TOML table.
"""
