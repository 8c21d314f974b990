# Run with `make results-networks`.
# Duration: an hour and a half
# Environment: torch
# Needs: the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

comlad study --out "$here" \
  "$here/networks.toml" \
  "$here/networks-attacks.toml" \
  "$here/networks-splits.toml" \
  "$here/networks-bytes.toml" \
  "$here/networks-step-limit.toml" \
  "$here/networks-cnn.toml"
cp "$here/networks-bytes/curves.png" "$here/figure.png"
python "$here/curvature.py" > "$here/tables.md"
