"""`comlad keys`: a certificate authority (CA) and mTLS certificates for a cluster.

Read `_command.py` first. `_authority.py` issues all keys on one machine, `_invitations.py` packs a
key for a guest, and `_requests.py` signs keys that the hosts have created themselves.
`_attackers.py` hands an external attacker its key.
"""

from comlad_deploy.keys._attackers import attacker_keys
from comlad_deploy.keys._command import manage_keys

__all__ = ["attacker_keys", "manage_keys"]
