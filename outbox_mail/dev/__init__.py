"""The local services that ``outbox-mail dev`` runs. Start with ``stack.py``.

``outbox_mail.testing`` also uses the fake SMTP server in ``sink/`` and the mail viewer in ``inbox/``.
"""
