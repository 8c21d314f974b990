# Run with `make results-load`.
# Duration: ten minutes
# Environment: lab
set -eu
here=$(dirname "$0")

comlad study --out "$here" "$here/load-sweep.toml" "$here/load-suite.toml" \
  "$here/load-momentum.toml" "$here/ablation.toml" "$here/methods.toml"
python "$here/figure.py"
