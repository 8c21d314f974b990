# Run with `make results-stragglers`.
# Duration: 38 minutes
# Environment: torch
# Needs: Linux and the Debian package dataset-fashion-mnist
set -eu
here=$(dirname "$0")

comlad study --out "$here" \
  "$here/stragglers-iid.toml" \
  "$here/stragglers-classes.toml" \
  "$here/stragglers-single.toml" \
  "$here/stragglers-budget.toml" \
  "$here/stragglers-fashion-iid.toml" \
  "$here/stragglers-fashion-classes.toml" \
  "$here/stragglers-fashion-single.toml" \
  "$here/time-budget.toml" \
  "$here/streaming-diloco.toml"

# These print the tables of late devices and of overlap.
python -m benchmarks.late_devices
python -m benchmarks.overlap
