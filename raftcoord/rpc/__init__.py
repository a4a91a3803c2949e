"""Framed RPC over TCP: connections, their hellos and their limits. The operations are in api/."""
