# Run with `make results-bandwidth`.
# Duration: 50 minutes
# Environment: lab
# Needs: Linux, an idle machine, root or sudo, iptables, tcpdump and tshark
set -eu
here=$(dirname "$0")

# time-to-accuracy.toml and bandwidth.toml are built-in studies.
comlad study "$here/links.toml" time-to-accuracy.toml --out "$here"
comlad study bandwidth.toml --set 'network={}' --out "$here/bandwidth"
cp "$here/links/time.png" "$here/figure.png"

# Prints the table of estimated round times.
python -m benchmarks.estimate rounds

# Print the errors of the estimated bytes and of the simulated clock, which the guide quotes.
python -m benchmarks.estimate bytes --parameters 1e6
python -m benchmarks.estimate bytes --parameters 1e6 --updates digits --presets diloco sparseloco
python -m benchmarks.simulated_time

# Updates the table of the packet capture in README.md.
if [ "$(id -u)" = 0 ]; then
  python -B -m benchmarks.packet_capture
else
  sudo env PYTHONPATH="${PYTHONPATH:-}" "$VENV/bin/python" -B -m benchmarks.packet_capture
fi
