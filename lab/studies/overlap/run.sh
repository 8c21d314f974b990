# Run with `make results-overlap`.
# Duration: not recorded
# Environment: torch
# Needs: the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

python -m bench.overlap
comlad study "$here/momentum.toml" --out "$here/out/momentum"
comlad study "$here/cnn.toml" --out "$here/out/cnn"
python "$here/distilgpt2.py"
cp "$here/distilgpt2.png" "$here/figure.png"
