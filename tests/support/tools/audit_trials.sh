#!/bin/sh
# Audit honest devices that have the oldest numpy and PyTorch, or an older CPU. Installs 5 GB.
set -eu
cd "$(dirname "$0")/../../.."
make .venv/.torch .venv-oldest/.torch

trial() {
  PYTHONPATH=tests .venv/bin/python -m support.tools.audit_trials "$@" --python .venv-oldest/bin/python
}

trial 130 --suite pairs
trial 12 --suite networks
trial 120 --suite images
trial 13 --suite pairs --cpu own
trial 13 --suite pairs --cpu without-avx2
