# Run with `make results-byzfl`.
# Duration: not recorded
# Environment: bench
set -eu

# Prints the table of README.md.
python -m benchmarks.accuracy
