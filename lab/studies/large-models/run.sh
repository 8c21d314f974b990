# Run with `make results-large-models`.
# Duration: 25 minutes
# Environment: torch
# Needs: Linux, an idle machine, 24 GB of memory and 30 GB of disk space
set -eu

# Prints the numbers of README.md.
python -m bench.memory
python -m bench.large_models --state
python -m bench.large_models --evaluate --set devices.overlap=true
for sites in 5 20; do
  python -m bench.large_models --millions 10 --rounds 6 --sites "$sites" \
    --set "devices.tolerate=$((sites / 5))"
done
python -m bench.complete_run
