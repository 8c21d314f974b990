"""Deploy a cluster: Docker Compose, Kubernetes, certificates and local processes."""
