# Run with `make results-performance`.
# Duration: 80 minutes
# Environment: bench
# Needs: Linux with network namespaces, an idle machine, 24 GB of memory and 30 GB of disk space
set -eu

# Updates the sections of README.md that end with a date.
make .venv/.flower
python -m benchmarks --out studies/performance/README.md

# These print the numbers of the other sections.
python -m benchmarks.memory
python -m benchmarks.large_models --state momentum
for preset in '"fedavg"' '"robust-fine-tuning"' '{kind = "diloco", bits = 4}'; do
  python -m benchmarks.large_models --state adamw --dtype float32 --evaluate --checkpoint-every 0 \
    --set "preset=$preset"
done
python -m benchmarks.large_models --evaluate --set devices.overlap=true
for sites in 5 20; do
  python -m benchmarks.large_models --millions 10 --rounds 6 --sites "$sites" \
    --set "devices.tolerate=$((sites / 5))" \
    --set 'aggregator={kind = "trimmed-mean", before = [{kind = "arc"}, {kind = "nnm"}]}'
done
python -m benchmarks.complete_run
