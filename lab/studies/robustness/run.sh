# Run with `make results-robustness`.
# Duration: two hours
# Environment: lab
set -eu
here=$(dirname "$0")

comlad study "$here/robustness.toml" --out "$here"
cp "$here/heatmap.png" "$here/figure.png"
comlad study "$here/suite.toml" --out "$here/suite"
