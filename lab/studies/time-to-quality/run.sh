# Run with `make results-time-to-quality`.
# Duration: three hours
# Environment: torch
# Needs: the Debian package dict-gcide
set -eu
here=$(dirname "$0")
export OMP_NUM_THREADS=1

python "$here/costs.py"
rm -f "$here/results.csv"
python "$here/study.py" # after an interruption, continue from this line
python "$here/report.py"
