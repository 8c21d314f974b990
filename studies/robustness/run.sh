# Run with `make results-robustness`.
# Duration: 90 minutes on two cores
# Environment: torch
# Needs: Linux and the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

rm -f "$here/results.csv"
python "$here/study.py"
python "$here/report.py"
comlad study --out "$here" "$here/planned-drift.toml" "$here/momentum.toml" "$here/suite.toml" \
  "$here/two-classes.toml" "$here/backdoors.toml" "$here/script.toml"

# These print the remaining tables of README.md.
python "$here/costs.py"
python -m benchmarks.defaults
