# One image for relay, worker, beat, Flower and the command line; docker-compose.yml selects the role.

FROM python:3.15.1-slim-trixie AS build
WORKDIR /src
# Install only hash-pinned packages. `make lock` updates the pins.
COPY requirements requirements
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
RUN python -m venv /opt/build \
    && /opt/build/bin/pip install --require-hashes --only-binary :all: -r requirements/build.txt \
    && python -m venv /opt/outbox-mail \
    && /opt/outbox-mail/bin/pip install --require-hashes --only-binary :all: -r requirements/image.txt
COPY pyproject.toml README.md LICENSE celeryconfig.py alembic_outbox_mail.py pytest_outbox_mail.py ./
COPY outbox_mail outbox_mail
COPY migrations migrations
COPY relay relay
COPY tasks tasks
RUN /opt/build/bin/hatchling build --target wheel --directory /dist \
    && /opt/outbox-mail/bin/pip install --no-index --no-deps /dist/*.whl

FROM python:3.15.1-slim-trixie
RUN groupadd --system --gid 10001 outbox && useradd --system --uid 10001 --gid outbox --no-create-home outbox
COPY --from=build /opt/outbox-mail /opt/outbox-mail
WORKDIR /app
COPY LICENSE ./
COPY docker/healthcheck /usr/local/bin/
# Last on the import path, so `celery -A tasks` and `python -m relay` work without shadowing an application's modules.
RUN cd /opt/outbox-mail/lib/python3.*/site-packages && echo outbox_mail/service > outbox_mail_service.pth
# docker-compose.yml mounts /settings, which can hold the modules that the settings name.
ENV PATH=/opt/outbox-mail/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONPATH=/app:/settings
# New volumes mounted at these paths inherit this ownership.
RUN install --directory --owner=outbox --group=outbox /stored /erasures
USER outbox
# Matches the default command. docker-compose.yml defines a check for each role.
HEALTHCHECK --interval=30s --timeout=15s --start-period=60s --retries=3 CMD ["healthcheck", "relay"]
CMD ["python", "-m", "outbox_mail.service.relay"]
