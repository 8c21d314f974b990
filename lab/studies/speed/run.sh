# Run with `make results-speed`.
# Duration: 15 minutes
# Environment: bench
# Needs: an idle machine
set -eu

python -m bench --out lab/studies/speed/README.md
