# Run with `make results-reproduction`.
# Duration: half an hour
# Environment: lab
set -eu

# The studies of the two papers are built in.
comlad reproduce all --out docs/results/reproduction
