# Run with `make results-reproduction`.
# Duration: ten minutes
# Environment: lab
set -eu

# The studies of the two papers are built in.
comlad reproduce all --out docs/results/reproduction
