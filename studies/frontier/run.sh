# Run with `make results-frontier`.
# Duration: one hour
# Environment: torch
# Needs: Linux and the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

# Finished runs are cached in out/frontier.
OMP_NUM_THREADS=1 python "$here/study.py" --out out/frontier/results.csv
cp out/frontier/results.csv "$here"
python "$here/downloads.py" "$here"

python "$here/report.py" "$here"
