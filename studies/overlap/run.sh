# Run with `make results-overlap`.
# Duration: three minutes
# Environment: torch
# Needs: Linux
set -eu
here=$(dirname "$0")

python -m benchmarks.overlap
comlad study "$here/momentum.toml" --out "$here/momentum"
