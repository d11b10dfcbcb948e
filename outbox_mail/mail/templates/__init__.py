"""Email templates, rendered at send time in a resource-limited sandbox.

Start at ``Templates.render()`` in ``library.py``. A render takes these steps:

1. ``loading.py`` finds the template's files through ``storage/``, reads ``template.toml`` with ``manifest.py``, and
   compiles the files with the catalogues and filters in ``translation/``. The result is cached until a file changes.
2. ``conversion.py`` upgrades and validates the parameters, and turns them into the values in ``data/``.
3. The sandbox in ``jinja/`` renders the subject and bodies within the budget of ``render_limits.py``. If that fails,
   ``render_errors.py`` describes the failure without revealing a parameter's value.
4. ``html/`` inlines the CSS, generates a missing text body and embeds the images.
5. ``storage/version.py`` hashes the files that were used, so that ``sent_templates.py`` can load them again.

``inspection/`` examines a template without rendering it. The overrides of Jinja2's private code are in
``jinja/internals.py``, and ``docs/reference/templates.md`` lists the differences that a template's author can see.

The same files and parameters must keep rendering the same bytes, because providers' idempotency tokens depend on them.
Nothing is inferred from a template's words: its language comes from ``template.toml`` or the default locale, and a time
zone from the filter's argument or the value.

The exports are imported lazily, so that producers can read manifests without installing Jinja2.
"""

lazy from outbox_mail.mail.templates.library import TemplatePolicy, Templates
lazy from outbox_mail.mail.templates.render_limits import RenderLimits

__all__ = ["RenderLimits", "TemplatePolicy", "Templates"]
