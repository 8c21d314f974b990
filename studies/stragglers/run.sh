# Run with `make results-stragglers`.
# Duration: 35 minutes
# Environment: torch
# Needs: the Debian package dataset-fashion-mnist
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
  "$here/time-budget.toml"

# Prints the table of late devices.
python -m benchmarks.late_devices
