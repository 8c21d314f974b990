"""Deploy a cluster with Docker Compose, Kubernetes or local processes, and issue certificates."""
