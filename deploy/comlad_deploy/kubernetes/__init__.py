"""`comlad kubernetes`: manifests for a server and its devices (docs/guides/kubernetes.md)."""

from comlad_deploy.kubernetes._manifests import Deployment, write_kubernetes, write_manifests
from comlad_deploy.kubernetes._pod_files import sized_experiment

__all__ = ["Deployment", "sized_experiment", "write_kubernetes", "write_manifests"]
