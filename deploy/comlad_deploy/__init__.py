"""Deploy a cluster with Docker Compose, Kubernetes or local processes, and issue certificates.

Read `processes.py` first: it runs a server and its devices on one machine. `fork_server.py` starts
them faster for studies. `compose.py` and `kubernetes.py` generate the files that run the same
programs in containers.
"""
