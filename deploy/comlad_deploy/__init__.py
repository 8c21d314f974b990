"""Deploy a cluster with Docker Compose, Kubernetes, SSH or local processes, and issue keys.

Every launcher takes the command and the environment of a device from `launch.py`.
"""
