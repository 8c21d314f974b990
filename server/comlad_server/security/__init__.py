"""Protect the server: mutual TLS, admission by certificate, and limits on a peer's resources.

Read `listener.py` first: it opens the port. `admission.py` decides which calls are admitted, and
`invitations.py` binds an invited key to one machine.
"""
