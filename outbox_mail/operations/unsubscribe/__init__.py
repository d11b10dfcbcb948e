"""The page behind an unsubscribe link, which the Django view, ``UnsubscribeApp`` and the HTTP API all serve.

It runs in the application's process, so it imports no web framework, template engine or database driver.
"""
