# Run with `make results-hospitals`.
# Duration: ten minutes
# Environment: lab
set -eu
here=$(dirname "$0")

comlad study --out "$here" \
  "$here/hospitals.toml" \
  "$here/specialised-hospitals.toml" \
  "$here/unequal-sites.toml" \
  "$here/unequal-hospitals.toml"
cp "$here/hospitals/points.png" "$here/figure.png"
