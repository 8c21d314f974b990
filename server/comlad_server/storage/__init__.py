"""The files in a run's output directory: results, checkpoints and audit evidence.

Each module is imported directly. Read `result_files.py` first, then `checkpoints.py`. See
docs/reference/result-files.md for the formats.
"""
