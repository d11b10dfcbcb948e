# One image for relay, worker, beat, Flower and the command line; docker-compose.yml says which it becomes.

FROM python:3.13.18-slim-trixie AS build
WORKDIR /src
# Nothing gets in but the files whose hashes stand there. `make lock` renews them.
COPY requirements requirements
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
RUN python -m venv /opt/build \
    && /opt/build/bin/pip install --require-hashes --only-binary :all: -r requirements/build.txt \
    && python -m venv /opt/outbox-mail \
    && /opt/outbox-mail/bin/pip install --require-hashes --only-binary :all: -r requirements/image.txt
COPY pyproject.toml README.md LICENSE celeryconfig.py pytest_outbox_mail.py ./
COPY outbox_mail outbox_mail
COPY migrations migrations
COPY relay relay
COPY tasks tasks
RUN /opt/build/bin/hatchling build --target wheel --directory /dist \
    && /opt/outbox-mail/bin/pip install --no-index --no-deps /dist/*.whl

FROM python:3.13.18-slim-trixie
RUN groupadd --system --gid 10001 outbox && useradd --system --uid 10001 --gid outbox --no-create-home outbox
COPY --from=build /opt/outbox-mail /opt/outbox-mail
WORKDIR /app
COPY LICENSE ./
# Last on the import path, so `celery -A tasks` and `python -m relay` work without shadowing an application's modules.
RUN cd /opt/outbox-mail/lib/python3.*/site-packages && echo outbox_mail/service > outbox_mail_service.pth
ENV PATH=/opt/outbox-mail/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONPATH=/app
# A volume that is mounted here for the first time belongs to this user, too.
RUN install --directory --owner=outbox --group=outbox /stored /erasures
USER outbox
# By progress: a relay that hangs is unhealthy though its process is there. docker-compose.yml has one for each role.
HEALTHCHECK --interval=30s --timeout=15s --start-period=60s --retries=3 CMD ["python", "-m", "outbox_mail.service.relay", "--health"]
CMD ["python", "-m", "outbox_mail.service.relay"]
