# Run with `make results-presets`.
# Duration: not recorded
# Environment: torch
set -eu

# Prints the first table of README.md.
python -m bench.defaults

here=$(dirname "$0")
comlad study "$here/late-burst.toml" --out "$here/late-burst"
