"""Search millions of emails by address, partial address, domain or template.

``terms.py`` defines a message's search terms, and ``indexer.py`` stores them in ``email_search``.
"""
