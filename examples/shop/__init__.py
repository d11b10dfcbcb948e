"""An example SQLAlchemy shop that enqueues each email in the same transaction as the business change.

Start with ``checkout.py``. The shop does not depend on relays, workers, brokers or SMTP servers.
"""
