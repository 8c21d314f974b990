"""Protect the server: mutual TLS, admission by certificate, and limits on a peer's resources."""
