# Run with `make results-backdoors`.
# Duration: an hour
# Environment: torch
# Needs: the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

comlad study --out "$here" \
  "$here/backdoors.toml" \
  "$here/backdoors-audits.toml" \
  "$here/attacks.toml" \
  "$here/nnm.toml" \
  "$here/other-defenses.toml"
python "$here/summary.py"
cp "$here/summary.png" "$here/figure.png"
