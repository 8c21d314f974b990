"""Deploy a cluster with Docker Compose, Kubernetes, SSH or local processes, and issue keys.

Read `launch.py` first: it gives every launcher the command and the environment of a device.
`local.py` places the devices on one machine, where `processes.py` supervises them and
`fork_server.py` starts them faster. `hosts` places them on SSH hosts, each of which runs `agent`.
`compose.py` and `kubernetes.py` generate the files that run the same programs in containers.
`device_files.py` keeps private keys out of the devices' files.
"""
