# Run with `make results-broken-sites`.
# Duration: ten minutes
# Environment: lab
# Needs: Linux
set -eu

# Updates the tables in README.md.
python -m bench.broken_sites
