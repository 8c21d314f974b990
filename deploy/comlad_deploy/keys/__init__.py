"""`comlad keys`: a certificate authority (CA) and mTLS certificates for a cluster.

Read `command.py` first. `authority.py` issues all keys on one machine, `invitations.py` packs a
key for a guest, and `requests.py` signs keys that the hosts have created themselves.
`attackers.py` hands an external attacker its key.
"""
