"""Search millions of emails by address, partial address, domain, template or subject.

``terms.py`` and ``subject_terms.py`` define a message's search terms, and ``indexer.py`` stores them in
``email_search``.
"""
