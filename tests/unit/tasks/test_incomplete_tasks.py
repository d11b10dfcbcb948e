"""A task whose messages are deferred leaves nothing for the garbage collector."""

from __future__ import annotations

import gc
import weakref

from celery import Celery
from celery.app.trace import build_tracer
from celery.contrib.testing.mocks import TaskMessage

from tasks.celery_compat import ReportingRequest
from tasks.results import finish_task


def defer():
    finish_task({"deferred": {}})


def test_traceback_of_an_incomplete_task_is_freed_at_once():
    app = Celery(set_as_current=False)
    task = app.task(name="defer", shared=False, lazy=False)(defer)
    request = ReportingRequest(TaskMessage("defer"), app=app, task=task)
    request.time_start = 0
    gc.disable()
    try:
        exception_info = build_tracer("defer", task, app=app, eager=True)(request.id, (), {}, {}).retval
        copied_traceback = weakref.ref(exception_info.tb)

        request.on_failure(exception_info)

        del exception_info
        assert copied_traceback() is None
    finally:
        gc.enable()
