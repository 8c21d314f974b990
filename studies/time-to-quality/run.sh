# Run with `make results-time-to-quality`.
# Duration: six hours
# Environment: torch
# Needs: the Debian package dict-gcide
set -eu
here=$(dirname "$0")
export OMP_NUM_THREADS=1

rm -f "$here/costs.json" "$here/results.csv"
python "$here/costs.py"
python "$here/study.py" # after an interruption, continue from this line
python "$here/report.py"
python "$here/alarm_attacks.py" >"$here/alarm_attacks.txt"
