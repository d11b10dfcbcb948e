"""TCP connections, the HTTP client and the ASGI server."""
