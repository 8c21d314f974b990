# Run with `make results-packet-capture`.
# Duration: five minutes
# Environment: lab
# Needs: Linux, root or sudo, iptables, tcpdump and tshark
set -eu

# Updates the table in studies/packet-capture/README.md.
if [ "$(id -u)" = 0 ]; then
  python -B -m benchmarks.packet_capture
else
  sudo env PYTHONPATH="$PYTHONPATH" "$VENV/bin/python" -B -m benchmarks.packet_capture
fi
