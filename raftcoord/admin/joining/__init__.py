"""Adding a node by token: ``raftcoord node invite`` and ``raftcoord node join``.

The inviting command runs where the authority's key is. It listens, signs one certificate, and adds the node as an
operator, so the nodes have no port for callers without credentials. One connection carries these lines of JSON:

    inviter   the authority's certificate, which is public. The new node compares its fingerprint with the token's
    both      start TLS. The inviter's certificate is from that authority, and has a name that no node can get
    new node  the token's secret, its addresses, and a certificate request
    inviter   a refusal, or the certificate and the configuration

The new node sends its request twice. The first is a dry run, so that a refused token leaves no file behind. Then it
stores its key, and the inviter binds the invitation to that key before it responds. Either side can therefore be killed
at any time, and continues when its command is repeated.
"""
