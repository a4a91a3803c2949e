"""Authentication and encryption with certificates, tokens and TLS 1.3."""
