"""The files in a run's output directory: results, checkpoints and audit evidence.

See docs/reference/result-files.md for the formats.
"""
