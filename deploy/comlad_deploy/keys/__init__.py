"""`comlad keys`: a certificate authority (CA) and mTLS certificates for a cluster."""
