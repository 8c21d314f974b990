"""`comlad keys`: a certificate authority (CA) and mTLS certificates for a cluster."""

from comlad_deploy.keys._command import manage_keys

__all__ = ["manage_keys"]
