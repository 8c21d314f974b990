# Run with `make results-flower`.
# Duration: 12 minutes
# Environment: flower
# Needs: an idle machine
set -eu

# Measures the time and bytes of README.md.
"$VENV-flower/bin/python" -m benchmarks.flower
