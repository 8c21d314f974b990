#!/bin/bash
# Runs one site as a Slurm job that requeues itself until the run is over. Arguments are passed on:
#
#   sbatch site.sh --server HOST:PORT --keys DIR -- python train.py
#
#SBATCH --job-name=comlad-site
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append

# The next job may run on a different node, so the state must be on a shared file system.
comlad-device --state "$SLURM_SUBMIT_DIR/comlad-state" --connect-timeout 3600 "$@" &
device=$!

is_time_up=false
trap 'is_time_up=true; kill -TERM "$device"' USR1  # five minutes before the time limit
trap 'kill -TERM "$device"' TERM                   # scancel, or preemption

# A signal interrupts `wait`, while the script may still be saving.
while kill -0 "$device" 2>/dev/null; do
  wait "$device"
done
wait "$device"
status=$?

if $is_time_up && [ "$status" -ne 0 ]; then
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
