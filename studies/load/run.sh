# Run with `make results-load`.
# Duration: 30 minutes
# Environment: lab
# Needs: Linux and the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

comlad study --out "$here" "$here/load-sweep.toml" "$here/load-suite.toml" \
  "$here/load-unattacked.toml" "$here/load-momentum.toml" "$here/ablation.toml"
python "$here/figure.py"

# If the tuning changes a learning rate, copy it to demo.toml or fashion.toml.
comlad study --out "$here" "$here/methods-tuning.toml" "$here/fashion-tuning.toml"
comlad study --out "$here" "$here/methods.toml" "$here/methods-traffic.toml" \
  "$here/methods-tailored.toml" "$here/combination.toml" "$here/fashion.toml"
