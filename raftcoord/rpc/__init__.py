"""Framed RPC over TCP.

server.py accepts connections, and dial.py opens them. Both use connection.py, hello.py and codes.py. http_service.py is
the HTTP client for participants and webhooks.
"""
