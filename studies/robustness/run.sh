# Run with `make results-robustness`.
# Duration: 70 minutes on two cores
# Environment: torch
set -eu
here=$(dirname "$0")

rm -f "$here/results.csv"
python "$here/study.py"
python "$here/report.py"
comlad study --out "$here" "$here/planned-drift.toml" "$here/momentum.toml" "$here/suite.toml"

# These print the remaining tables of README.md.
python "$here/costs.py"
python -m benchmarks.defaults
