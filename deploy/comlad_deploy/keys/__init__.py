"""`comlad keys`: a certificate authority (CA) and mTLS certificates for a cluster.

Read `_command.py` first. `_authority.py` issues all keys on one machine, and `_requests.py` signs
keys that the hosts have created themselves.
"""

from comlad_deploy.keys._command import manage_keys

__all__ = ["manage_keys"]
