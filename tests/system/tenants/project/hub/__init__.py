"""A django-tenants project. The test adds the snippets of the Django guide."""
