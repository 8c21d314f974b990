# Run with `make results-byzfl`.
# Duration: not recorded
# Environment: bench
set -eu

# Prints the table of docs/results/byzfl.md.
python -m bench.accuracy
