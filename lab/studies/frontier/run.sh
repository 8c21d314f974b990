# Run with `make results-frontier`.
# Duration: 45 minutes
# Environment: torch
# Needs: Linux, an idle machine and the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

# Finished runs are cached in out/frontier.
OMP_NUM_THREADS=1 python "$here/study.py" --out out/frontier/results.csv
cp out/frontier/results.csv "$here"
python "$here/link.py" "$here"

# The report fails if a target is missed, but still draws the figure.
status=0
python "$here/report.py" "$here" || status=$?
cp "$here/figure.png" docs/results/pictures/frontier.png
cp "$here/overview.png" docs/main-result.png
exit "$status"
