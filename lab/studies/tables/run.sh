# Run with `make results-tables`.
# Duration: two minutes
# Environment: tables
set -eu
here=$(dirname "$0")

python -m bench.real_tables "$here"
mv "$here/tables.md" "$here/README.md"
