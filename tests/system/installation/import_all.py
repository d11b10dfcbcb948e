"""Import every module of the installed package, and print the modules' names."""

from importlib import import_module
from pathlib import Path

import django
from django.conf import settings

import outbox_mail

settings.configure(
    INSTALLED_APPS=["django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes", "outbox_mail.django"]
)
django.setup()

package = Path(outbox_mail.__file__).parent
for path in sorted(package.rglob("*.py")):
    name = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
    # Importing these would run a program or a migration.
    if path.stem != "__main__" and name != "outbox_mail.migrations.env":
        print(import_module(name).__name__)
