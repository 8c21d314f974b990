#!/bin/bash
# Runs a federation whose only site is a job in a one-node Slurm cluster, in the current directory.
# Start it as root in new network and PID namespaces, whose end also stops the daemons.
# Arguments: the batch script, and the site's training command.
set -eu
ip link set lo up
ip address add 127.0.0.2/8 dev lo  # Slurm resolves no name if 127.0.0.1 is the only address

node=$(hostname -s)
mkdir controller spool
export SLURM_CONF=$PWD/slurm.conf
cat > slurm.conf <<END
ClusterName=test
SlurmctldHost=$node(127.0.0.1)
SlurmUser=root
AuthInfo=socket=$PWD/munge.socket,cred_expire=10
StateSaveLocation=$PWD/controller
SlurmdSpoolDir=$PWD/spool
SlurmctldPidFile=$PWD/slurmctld.pid
SlurmdPidFile=$PWD/slurmd.pid
ProctrackType=proctrack/linuxproc
MpiDefault=none
NodeName=$node NodeAddr=127.0.0.1 CPUs=1
PartitionName=main Nodes=ALL Default=YES State=UP
END

mungekey --create --keyfile munge.key
munged --force --key-file "$PWD/munge.key" --socket "$PWD/munge.socket" \
  --pid-file "$PWD/munge.pid" --log-file "$PWD/munge.log" --seed-file "$PWD/munge.seed"
slurmctld -D > slurmctld.log 2>&1 &
slurmd -D > slurmd.log 2>&1 &

# The job reaches the server only through a relay, as it would through a login node.
comlad keys keys --devices 1
socat TCP-LISTEN:5758,fork,reuseaddr TCP:127.0.0.1:5757 &
comlad-server --experiment experiment.toml --listen 127.0.0.1:5757 --keys keys --out out \
  2> server.log &
server=$!

batch_script=$1
shift
sbatch --time=2 --signal=B:USR1@60 --output=job.log "$batch_script" \
  --server 127.0.0.2:5758 --keys keys --device 0 -- "$@"
wait "$server"
while [ -n "$(squeue --noheader)" ]; do
  sleep 1
done
scontrol show job > job.txt
