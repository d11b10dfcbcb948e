"""The sandbox, and everything else that changes how Jinja2 evaluates a template. Start with ``sandbox.py``."""
