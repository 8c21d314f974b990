# Run with `make results-large-models`.
# Duration: not recorded
# Environment: lab
# Needs: Linux, an idle machine, 24 GB of memory and 20 GB of disk space
set -eu

# Prints the main numbers of README.md.
python -m bench.large_models
python -m bench.large_models --state
for sites in 5 10 20; do
  python -m bench.large_models --millions 10 --rounds 6 --sites "$sites" \
    --set "devices.tolerate=$((sites / 5))"
done
python -m bench.complete_run
