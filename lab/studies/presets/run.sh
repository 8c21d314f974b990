# Run with `make results-presets`.
# Duration: not recorded
# Environment: torch
set -eu

# Prints the table of README.md.
python -m bench.defaults --presets none low-bandwidth fedavg validated-fedavg \
  diloco streaming-diloco sparseloco robust-fine-tuning
