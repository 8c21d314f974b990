# Run with `make results-speed`.
# Duration: 15 minutes
# Environment: bench
# Needs: an idle machine
set -eu

python -m benchmarks --out studies/speed/README.md
