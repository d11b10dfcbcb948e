"""Workers on one host answer Flower and ``celery inspect`` under different names."""

from celery import Celery


def test_each_worker_has_its_own_name_unless_it_is_given_one(deployment, redis_url):
    deployment.start_worker()
    deployment.start_worker()
    deployment.start_worker("--hostname=chosen@here")
    deployment.wait_until(lambda: len(deployment.query("SELECT 1 FROM outbox_processes WHERE doing = 'idle'")) == 3)

    with Celery(broker=redis_url, set_as_current=False) as app:
        names = {name for reply in app.control.ping(limit=3, timeout=30) for name in reply}

    assert len(names) == 3
    assert "chosen@here" in names
