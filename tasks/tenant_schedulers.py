"""Keeps the schedulers of tenant-schemas-celery from repeating the outbox's periodic jobs for each tenant."""

import sys
from collections.abc import Collection
from typing import Any


def publish_once_for_all_tenants(scheduler: Any, job_names: Collection[str]) -> None:
    """Make a tenant-aware scheduler publish these jobs as a plain one would. Other schedulers are left unchanged.

    The entry option ``tenant_schemas=["public"]`` cannot do this. Celery's own schedulers reject it, and the job
    would never run in a project that has no tenant for the public schema.
    """
    mixin = getattr(sys.modules.get("tenant_schemas_celery.scheduler"), "TenantAwareSchedulerMixin", None)
    if mixin is None or not isinstance(scheduler, mixin):
        return
    apply_for_each_tenant = scheduler.apply_entry
    apply_once = super(mixin, scheduler).apply_entry

    def apply_entry(entry: Any, producer: Any = None) -> Any:
        apply = apply_once if entry.task in job_names else apply_for_each_tenant
        return apply(entry, producer=producer)

    scheduler.apply_entry = apply_entry
