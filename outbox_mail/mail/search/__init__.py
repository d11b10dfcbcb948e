"""Finds mail among millions: by addresses, parts of them, domains and templates.

``terms.py`` says what a message is found by, ``indexer.py`` adds it to ``email_search``.
"""
