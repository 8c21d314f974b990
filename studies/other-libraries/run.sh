# Run with `make results-other-libraries`.
# Duration: 12 minutes for Flower, and an unrecorded time for ByzFL
# Environment: bench
# Needs: an idle machine
set -eu

# Prints the accuracies of ByzFL and comlad.
python -m benchmarks.accuracy

# Prints the time and bytes of Flower and comlad. Flower needs its own environment.
make .venv/.flower
"$VENV-flower/bin/python" -m benchmarks.flower
