"""Deploy a cluster with Docker Compose, Kubernetes or local processes, and issue certificates.

Read `launch.py` first: it gives every launcher the command and the environment of a device.
`local.py` places the devices on one machine, where `processes.py` supervises them and
`fork_server.py` starts them faster. `compose.py` and `kubernetes.py` generate the files that run
the same programs in containers, with the memory limits of `limits.py`.
"""
