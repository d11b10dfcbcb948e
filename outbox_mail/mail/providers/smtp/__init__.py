"""SMTP (RFC 5321) over sockets of our own: a total deadline on each send, kept connections, PIPELINING.

``provider.py`` is the entrance; below it ``connections.py`` (how many there are), ``session.py`` (one connection and
its mails), ``handshake.py`` (from connect to AUTH), ``oauth_tokens.py`` (OAuth 2), ``envelope.py`` (what goes out),
``replies.py`` (what comes back and what it means), ``transport.py`` (bytes).
"""
