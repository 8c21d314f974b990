# Run with `make results-fine-tuning`.
# Duration: two hours
# Environment: torch
# Needs: the Debian packages debian-reference-de and dataset-fashion-mnist
set -eu
here=$(dirname "$0")

python "$here/german.py"
for study in text-rates images-rates scratch-rates text images text-ten text-long scratch; do
  (cd "$here" && comlad study "$study.toml" --out "$study")
done
cp "$here/text/curves.png" "$here/figure.png"
