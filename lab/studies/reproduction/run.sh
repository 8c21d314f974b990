# Run with `make results-reproduction`.
# Duration: 15 minutes
# Environment: lab
set -eu

# The studies of the two papers are built in.
comlad reproduce all --out docs/results/reproduction
