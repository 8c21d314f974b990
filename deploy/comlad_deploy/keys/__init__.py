"""`comlad keys`: a certificate authority (CA) and mTLS certificates for a cluster."""

from comlad_deploy.keys._authority import list_revoked_keys, make_keys, revoke_keys
from comlad_deploy.keys._command import manage_keys

__all__ = ["list_revoked_keys", "make_keys", "manage_keys", "revoke_keys"]
