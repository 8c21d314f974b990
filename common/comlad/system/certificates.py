"""Read the identity in an X.509 certificate.

This is not part of `tls.py`, because cryptography is slow to import, and many runs do not need it.
"""

from cryptography import x509

from comlad.system.tls import PeerIdentity, parse_identity


def identity_of(certificate: x509.Certificate) -> PeerIdentity:
    """Return the server, devices or watcher that a certificate names in its only URI.

    Raises:
        x509.ExtensionNotFound: The certificate has no subject alternative names.
        ValueError: It does not have exactly one URI.
        ConfigError: The URI is not a comlad identity.
    """
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
    return parse_identity(uri)
