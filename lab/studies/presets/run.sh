# Run with `make results-presets`.
# Duration: not recorded
# Environment: torch
set -eu

# Prints the table of README.md.
python -m bench.defaults
