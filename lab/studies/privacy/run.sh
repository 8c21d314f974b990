# Run with `make results-privacy`.
# Duration: five minutes
# Environment: torch
# Needs: the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

comlad study "$here/private-hospitals.toml" "$here/xiang.toml" --out "$here"
cp "$here/private-hospitals/points.png" docs/results/pictures/privacy.png
