"""The store of ``capture_history.py`` in Django. With django-tenants, each tenant has one."""
