# Run with `make results-robustness`.
# Duration: ten minutes
# Environment: lab
set -eu
here=$(dirname "$0")

comlad study "$here/suite.toml" --out "$here/suite"
