# Run with `make results-load`.
# Duration: five minutes
# Environment: lab
set -eu
here=$(dirname "$0")

comlad study --out "$here" "$here/load-sweep.toml" "$here/load-suite.toml"
python "$here/figure.py"
