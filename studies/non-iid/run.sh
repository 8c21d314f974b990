# Run with `make results-non-iid`.
# Duration: an hour
# Environment: torch
# Needs: the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

OMP_NUM_THREADS=1 python "$here/study.py" --out out/non-iid.csv
cp out/non-iid.csv "$here/results.csv"
python "$here/report.py"
