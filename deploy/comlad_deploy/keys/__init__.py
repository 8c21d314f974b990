"""`comlad keys`: a certificate authority (CA) and mTLS certificates for a cluster."""

from comlad_deploy.keys._issue import (
    describe_keys,
    keys_as_json,
    list_revoked_keys,
    make_keys,
    revoke_keys,
)

__all__ = ["describe_keys", "keys_as_json", "list_revoked_keys", "make_keys", "revoke_keys"]
