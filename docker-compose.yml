# Single-host production setup. Run docker/init, edit .env, then: docker compose up -d --build
# `docker compose --profile mail up` adds a mail catcher for inspecting outgoing email, `--profile api` the HTTP
# service, and `--profile console` the web console.

name: outbox-mail

# A variable without a value is copied from .env, and stays unset if .env does not have it.
x-environment: &environment
  OUTBOX_MAIL_DEFAULT_SENDER: ${OUTBOX_MAIL_DEFAULT_SENDER:?run docker/init, then set it in .env}
  OUTBOX_MAIL_MESSAGE_ID_DOMAIN: ${OUTBOX_MAIL_MESSAGE_ID_DOMAIN:?run docker/init, then set it in .env}
  OUTBOX_MAIL_TEMPLATES: ${OUTBOX_MAIL_TEMPLATES:-/templates}
  # Your own attachments, and uploads that the HTTP service writes and workers delete.
  OUTBOX_MAIL_ATTACHMENT_STORES: ${OUTBOX_MAIL_ATTACHMENT_STORES:-file:///attachments,file:///stored}
  OUTBOX_MAIL_METRICS_HOST: ${OUTBOX_MAIL_METRICS_HOST:-0.0.0.0}
  OUTBOX_MAIL_SENTRY_DSN:
  OUTBOX_MAIL_SENTRY_DSN_FILE:

x-database: &database
  OUTBOX_MAIL_DATABASE_URL_FILE:
x-broker: &broker
  OUTBOX_MAIL_BROKER_URL_FILE:
  OUTBOX_MAIL_BROKER_SENTINEL_PASSWORD:
  OUTBOX_MAIL_BROKER_SENTINEL_PASSWORD_FILE:

# The database and broker URLs of each service. A value lists its sources from top to bottom, and the first one that
# is not empty is used:
#
# 1. The service's own URL, such as RELAY_DATABASE_URL.
# 2. The file that holds the shared URL. Compose cannot unset a variable conditionally, so the URL is set to the path
#    of that file, which outbox-mail treats as unset.
# 3. The shared URL.
# 4. The bundled server. The service logs in as its own user if .env has a password for it, and otherwise as the owner
#    of the tables or the default Redis user.
#
# ${A:-b} is A, or b if A is empty. ${A:+b} is b, or nothing if A is empty. A backslash joins two lines without a space.
#
# An entry point cannot make this choice. The container would receive the passwords of the sources that it does not
# use, and neither health checks nor `docker compose exec` run the entry point.
x-urls:
  migrate: &migrate-urls
    OUTBOX_MAIL_DATABASE_URL:
      "${OUTBOX_MAIL_DATABASE_URL_FILE:-\
       ${OUTBOX_MAIL_DATABASE_URL:-\
       postgresql://outbox:$POSTGRES_PASSWORD@postgres:5432/outbox}}"
    # For outbox-mail doctor.
    OUTBOX_MAIL_BROKER_URL:
      "${DOCTOR_BROKER_URL:-\
       ${OUTBOX_MAIL_BROKER_URL_FILE:-\
       ${OUTBOX_MAIL_BROKER_URL:-\
       redis://${DOCTOR_REDIS_PASSWORD:+doctor}:${DOCTOR_REDIS_PASSWORD:-$REDIS_PASSWORD}@redis:6379/0}}}"

  relay: &relay-urls
    OUTBOX_MAIL_DATABASE_URL:
      "${RELAY_DATABASE_URL:-\
       ${OUTBOX_MAIL_DATABASE_URL_FILE:-\
       ${OUTBOX_MAIL_DATABASE_URL:-\
       postgresql://outbox${RELAY_DATABASE_PASSWORD:+_relay}:${RELAY_DATABASE_PASSWORD:-$POSTGRES_PASSWORD}\
         @postgres:5432/outbox}}}"
    OUTBOX_MAIL_BROKER_URL:
      "${RELAY_BROKER_URL:-\
       ${OUTBOX_MAIL_BROKER_URL_FILE:-\
       ${OUTBOX_MAIL_BROKER_URL:-\
       redis://${RELAY_REDIS_PASSWORD:+relay}:${RELAY_REDIS_PASSWORD:-$REDIS_PASSWORD}@redis:6379/0}}}"

  worker: &worker-urls
    OUTBOX_MAIL_DATABASE_URL:
      "${WORKER_DATABASE_URL:-\
       ${OUTBOX_MAIL_DATABASE_URL_FILE:-\
       ${OUTBOX_MAIL_DATABASE_URL:-\
       postgresql://outbox${WORKER_DATABASE_PASSWORD:+_worker}:${WORKER_DATABASE_PASSWORD:-$POSTGRES_PASSWORD}\
         @postgres:5432/outbox}}}"
    OUTBOX_MAIL_BROKER_URL:
      "${WORKER_BROKER_URL:-\
       ${OUTBOX_MAIL_BROKER_URL_FILE:-\
       ${OUTBOX_MAIL_BROKER_URL:-\
       redis://${WORKER_REDIS_PASSWORD:+worker}:${WORKER_REDIS_PASSWORD:-$REDIS_PASSWORD}@redis:6379/0}}}"

  beat: &beat-urls
    OUTBOX_MAIL_DATABASE_URL:
      "${BEAT_DATABASE_URL:-\
       ${OUTBOX_MAIL_DATABASE_URL_FILE:-\
       ${OUTBOX_MAIL_DATABASE_URL:-\
       postgresql://outbox${BEAT_DATABASE_PASSWORD:+_beat}:${BEAT_DATABASE_PASSWORD:-$POSTGRES_PASSWORD}\
         @postgres:5432/outbox}}}"
    OUTBOX_MAIL_BROKER_URL:
      "${BEAT_BROKER_URL:-\
       ${OUTBOX_MAIL_BROKER_URL_FILE:-\
       ${OUTBOX_MAIL_BROKER_URL:-\
       redis://${BEAT_REDIS_PASSWORD:+beat}:${BEAT_REDIS_PASSWORD:-$REDIS_PASSWORD}@redis:6379/0}}}"

  flower: &flower-urls
    # The setting is required, but Flower never connects to the database.
    OUTBOX_MAIL_DATABASE_URL: postgresql:///unused
    OUTBOX_MAIL_BROKER_URL:
      "${FLOWER_BROKER_URL:-\
       ${OUTBOX_MAIL_BROKER_URL_FILE:-\
       ${OUTBOX_MAIL_BROKER_URL:-\
       redis://${FLOWER_REDIS_PASSWORD:+flower}:${FLOWER_REDIS_PASSWORD:-$REDIS_PASSWORD}@redis:6379/0}}}"

  api: &api-urls
    OUTBOX_MAIL_DATABASE_URL:
      "${API_DATABASE_URL:-\
       ${OUTBOX_MAIL_DATABASE_URL_FILE:-\
       ${OUTBOX_MAIL_DATABASE_URL:-\
       postgresql://outbox${API_DATABASE_PASSWORD:+_api}:${API_DATABASE_PASSWORD:-$POSTGRES_PASSWORD}\
         @postgres:5432/outbox}}}"

  console: &console-urls
    OUTBOX_MAIL_DATABASE_URL:
      "${CONSOLE_DATABASE_URL:-\
       ${OUTBOX_MAIL_DATABASE_URL_FILE:-\
       ${OUTBOX_MAIL_DATABASE_URL:-\
       postgresql://outbox${CONSOLE_DATABASE_PASSWORD:+_console}:${CONSOLE_DATABASE_PASSWORD:-$POSTGRES_PASSWORD}\
         @postgres:5432/outbox}}}"

# Fail if the file is missing. By default, Docker would create a directory in its place.
x-file: &file {type: bind, read_only: true, bind: {create_host_path: false}}

x-mounts:
  - &templates ${TEMPLATES_FOLDER:-./examples/shop/templates}:/templates:ro
  - &attachments ${ATTACHMENTS_FOLDER:-./attachments}:/attachments:ro
  - &settings ${SETTINGS_FOLDER:-./settings}:/settings:ro
  # Only workers mount all of /secrets. Other services get single files, or /dev/null if the variable is unset.
  # Compose cannot remove a prefix, so the source of /secrets/key is written as ./secrets/../secrets/key.
  - &database-file
    <<: *file
    source: "${OUTBOX_MAIL_DATABASE_URL_FILE:+${SECRETS_FOLDER:-./secrets}/..}\
      ${OUTBOX_MAIL_DATABASE_URL_FILE:-/dev/null}"
    target: ${OUTBOX_MAIL_DATABASE_URL_FILE:-/run/unset/database}
  - &broker-file
    <<: *file
    source: "${OUTBOX_MAIL_BROKER_URL_FILE:+${SECRETS_FOLDER:-./secrets}/..}\
      ${OUTBOX_MAIL_BROKER_URL_FILE:-/dev/null}"
    target: ${OUTBOX_MAIL_BROKER_URL_FILE:-/run/unset/broker}
  - &sentinel-file
    <<: *file
    source: "${OUTBOX_MAIL_BROKER_SENTINEL_PASSWORD_FILE:+${SECRETS_FOLDER:-./secrets}/..}\
      ${OUTBOX_MAIL_BROKER_SENTINEL_PASSWORD_FILE:-/dev/null}"
    target: ${OUTBOX_MAIL_BROKER_SENTINEL_PASSWORD_FILE:-/run/unset/sentinel}
  - &sentry-file
    <<: *file
    source: "${OUTBOX_MAIL_SENTRY_DSN_FILE:+${SECRETS_FOLDER:-./secrets}/..}\
      ${OUTBOX_MAIL_SENTRY_DSN_FILE:-/dev/null}"
    target: ${OUTBOX_MAIL_SENTRY_DSN_FILE:-/run/unset/sentry}
  - &keys-file
    <<: *file
    source: "${OUTBOX_MAIL_PARAMETER_KEYS_FILE:+${SECRETS_FOLDER:-./secrets}/..}\
      ${OUTBOX_MAIL_PARAMETER_KEYS_FILE:-/dev/null}"
    target: ${OUTBOX_MAIL_PARAMETER_KEYS_FILE:-/run/unset/keys}
  - &feedback-file
    <<: *file
    source: "${OUTBOX_MAIL_FEEDBACK_SECRETS_FILE:+${SECRETS_FOLDER:-./secrets}/..}\
      ${OUTBOX_MAIL_FEEDBACK_SECRETS_FILE:-/dev/null}"
    target: ${OUTBOX_MAIL_FEEDBACK_SECRETS_FILE:-/run/unset/feedback}
  - &password-file
    <<: *file
    source: "${OUTBOX_MAIL_CONSOLE_PASSWORD_FILE:+${SECRETS_FOLDER:-./secrets}/..}\
      ${OUTBOX_MAIL_CONSOLE_PASSWORD_FILE:-/dev/null}"
    target: ${OUTBOX_MAIL_CONSOLE_PASSWORD_FILE:-/run/unset/password}

# The files in docker/ list the variables to copy from .env. Store credentials are copied only if a store is configured.
x-env-files-with-stores: &env-files-with-stores
  - docker/settings.env
  - docker/runtime.env
  - &shared {path: "${SETTINGS_FOLDER:-./settings}/shared.env", required: false}
  - {path: "docker/${OUTBOX_MAIL_ATTACHMENT_STORES:+stores}.env", required: false}

x-service: &service
  # Only migrate builds the image, because concurrent builds of the same tag fail.
  image: outbox-mail:latest
  pull_policy: never
  env_file: [docker/settings.env, docker/runtime.env, *shared]
  extra_hosts: ["host.docker.internal:host-gateway"]
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  volumes: [*templates, *attachments, *settings, *database-file, *broker-file, *sentinel-file, *sentry-file]

x-health: &health
  interval: 30s
  timeout: 15s
  start_period: 60s
  retries: 3

x-after-migration: &after-migration
  migrate: {condition: service_completed_successfully}
  logins: {condition: service_completed_successfully}
  redis: {condition: service_healthy}

services:
  postgres:
    extends:
      file: docker/bundled.yml
      service: server${OUTBOX_MAIL_DATABASE_URL:+-url}${OUTBOX_MAIL_DATABASE_URL_FILE:+-file}
    image: &postgres postgres:18.7
    environment:
      POSTGRES_USER: outbox
      POSTGRES_DB: outbox
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?run docker/init, or set it in .env}
    # For producers on this machine; those in containers join the network.
    ports: ["127.0.0.1:${POSTGRES_PORT:-5432}:5432"]
    volumes: [postgres:/var/lib/postgresql]
    shm_size: 256m
    restart: unless-stopped
    stop_grace_period: 60s
    healthcheck:
      # Use TCP: on the first start, a temporary server listens on the Unix socket while the database is created.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=outbox, --dbname=outbox]
      start_period: 60s
      interval: 5s
      timeout: 5s
      retries: 10

  redis:
    extends:
      file: docker/bundled.yml
      service: server${OUTBOX_MAIL_BROKER_URL:+-url}${OUTBOX_MAIL_BROKER_URL_FILE:+-file}
    image: redis:8.10.3
    environment:
      REDIS_PASSWORD: ${REDIS_PASSWORD:?run docker/init, or set it in .env}
      RELAY_REDIS_PASSWORD: ${RELAY_REDIS_PASSWORD:-}
      WORKER_REDIS_PASSWORD: ${WORKER_REDIS_PASSWORD:-}
      BEAT_REDIS_PASSWORD: ${BEAT_REDIS_PASSWORD:-}
      FLOWER_REDIS_PASSWORD: ${FLOWER_REDIS_PASSWORD:-}
      DOCTOR_REDIS_PASSWORD: ${DOCTOR_REDIS_PASSWORD:-}
    user: redis
    # Configure through stdin to keep passwords out of the process list. noeviction: reject writes, never drop tasks.
    command:
      - sh
      - -c
      - |
        exec redis-server - <<END
        requirepass $$REDIS_PASSWORD
        appendonly yes
        maxmemory 256mb
        maxmemory-policy noeviction
        $$(awk '$$1 == "user" {
          password = ENVIRON[toupper($$2) "_REDIS_PASSWORD"]
          if (password) print $$0, ">" password
        }' /redis-users.acl)
        END
    volumes: [redis:/data, ./redis-users.acl:/redis-users.acl:ro]
    restart: unless-stopped
    healthcheck:
      test: ["CMD-SHELL", "REDISCLI_AUTH=\"$$REDIS_PASSWORD\" redis-cli ping | grep -q PONG"]
      interval: 5s
      timeout: 5s
      retries: 10

  migrate:
    <<: *service
    build: .
    command: [outbox-mail, migrate]
    env_file: *env-files-with-stores
    environment:
      <<: [*environment, *database, *broker, *migrate-urls]
    restart: "no"
    healthcheck: {disable: true}
    depends_on:
      postgres: {condition: service_healthy}

  # Creates a least-privilege database role for each password in .env, such as RELAY_DATABASE_PASSWORD. A
  # service without a password connects as the owner of the tables.
  logins:
    extends:
      file: docker/bundled.yml
      service: server${OUTBOX_MAIL_DATABASE_URL:+-url}${OUTBOX_MAIL_DATABASE_URL_FILE:+-file}
    image: *postgres
    environment:
      PGHOST: postgres
      PGUSER: outbox
      PGPASSWORD: ${POSTGRES_PASSWORD:?run docker/init, or set it in .env}
      OUTBOX_MAIL_SCHEMA:
      PRODUCER_DATABASE_PASSWORD: ${PRODUCER_DATABASE_PASSWORD:-}
      API_DATABASE_PASSWORD: ${API_DATABASE_PASSWORD:-}
      RELAY_DATABASE_PASSWORD: ${RELAY_DATABASE_PASSWORD:-}
      WORKER_DATABASE_PASSWORD: ${WORKER_DATABASE_PASSWORD:-}
      BEAT_DATABASE_PASSWORD: ${BEAT_DATABASE_PASSWORD:-}
      CONSOLE_DATABASE_PASSWORD: ${CONSOLE_DATABASE_PASSWORD:-}
      SUPPORT_DATABASE_PASSWORD: ${SUPPORT_DATABASE_PASSWORD:-}
      AUTHOR_DATABASE_PASSWORD: ${AUTHOR_DATABASE_PASSWORD:-}
    command:
      - sh
      - -c
      - |
        {
          if [ -n "$$OUTBOX_MAIL_SCHEMA" ]; then
            echo 'SET search_path = :"schema";'
          fi
          cat /roles.sql
          env | sed -n "s/^\([A-Z]*\)_DATABASE_PASSWORD=\(..*\)/ALTER ROLE outbox_\1 LOGIN PASSWORD '\2';/p"
        } | psql --quiet --no-psqlrc --set=ON_ERROR_STOP=1 --set=schema="$$OUTBOX_MAIL_SCHEMA"
    volumes: ["./docs/reference/roles.sql:/roles.sql:ro"]
    # Covers the image's data folder. Otherwise each run would leave an empty volume behind.
    tmpfs: [/var/lib/postgresql]
    restart: "no"
    depends_on:
      migrate: {condition: service_completed_successfully}

  relay:
    <<: *service
    command: [python, -m, outbox_mail.service.relay]
    deploy: {replicas: 2}
    environment:
      <<: [*environment, *database, *broker, *relay-urls]
      OUTBOX_MAIL_RELAY_METRICS_PORT: ${OUTBOX_MAIL_RELAY_METRICS_PORT:-9101}
    expose: ["9101"]
    stop_grace_period: 30s
    healthcheck: {<<: *health, test: [CMD, healthcheck, relay]}
    depends_on: *after-migration

  worker:
    <<: *service
    command: [outbox-mail, worker]
    # All of .env, because providers and destinations can use any variable. A misspelt setting stops the worker.
    env_file: [{path: .env, required: false}, docker/settings.env, docker/runtime.env, *shared, docker/worker.env]
    environment:
      <<: [*environment, *database, *broker, *worker-urls]
      OUTBOX_MAIL_PROVIDER_URL:
      OUTBOX_MAIL_PROVIDER_URL_FILE:
      OUTBOX_MAIL_PROVIDERS:
      OUTBOX_MAIL_PARAMETER_KEYS:
      OUTBOX_MAIL_PARAMETER_KEYS_FILE:
      OUTBOX_MAIL_DKIM_KEYS:
      OUTBOX_MAIL_DKIM_KEYS_FILE:
      OUTBOX_MAIL_DKIM_WITHOUT_KEY: ${OUTBOX_MAIL_DKIM_WITHOUT_KEY:-send}
      OUTBOX_MAIL_WORKER_METRICS_PORT: ${OUTBOX_MAIL_WORKER_METRICS_PORT:-9102}
    expose: ["9102"]
    volumes:
      - *templates
      - *attachments
      - *settings
      - ${SECRETS_FOLDER:-./secrets}:/secrets:ro
      - stored:/stored
    # Longer than the send deadline, so that in-flight messages are finished and recorded on shutdown.
    stop_grace_period: 75s
    healthcheck: {<<: *health, test: [CMD, healthcheck, worker]}
    depends_on: *after-migration

  beat:
    <<: *service
    command: [celery, -A, outbox_mail.service.tasks, beat, --loglevel=INFO]
    environment:
      <<: [*environment, *database, *broker, *beat-urls]
      OUTBOX_MAIL_BEAT_METRICS_PORT: ${OUTBOX_MAIL_BEAT_METRICS_PORT:-9104}
    healthcheck: {<<: *health, test: [CMD, healthcheck, beat]}
    depends_on: *after-migration

  flower:
    <<: *service
    command: [celery, -A, outbox_mail.service.tasks, flower]
    env_file: [docker/settings.env, docker/runtime.env, *shared, docker/flower.env]
    environment:
      <<: [*environment, *broker, *flower-urls]
      FLOWER_ADDRESS: 0.0.0.0
      FLOWER_PORT: "5555"
      FLOWER_BASIC_AUTH: ${FLOWER_BASIC_AUTH:-outbox:${FLOWER_PASSWORD:?run docker/init, or set it in .env}}
    ports: ["127.0.0.1:${FLOWER_PORT:-5555}:5555"]
    volumes: [*settings, *broker-file, *sentinel-file, *sentry-file]
    healthcheck: {<<: *health, test: [CMD, healthcheck, "5555", "${FLOWER_URL_PREFIX:-}/healthcheck"]}
    depends_on: *after-migration

  # For producers that can't reach PostgreSQL: docker compose --profile api up -d
  api:
    <<: *service
    profiles: [api]
    command: [outbox-mail, api, --host=0.0.0.0]
    env_file: *env-files-with-stores
    environment:
      <<: [*environment, *database, *api-urls]
      OUTBOX_MAIL_PARAMETER_KEYS:
      OUTBOX_MAIL_PARAMETER_KEYS_FILE:
      OUTBOX_MAIL_FEEDBACK_SECRETS:
      OUTBOX_MAIL_FEEDBACK_SECRETS_FILE:
      OUTBOX_MAIL_API_TOKENS: ${OUTBOX_MAIL_API_TOKENS:-/tokens.toml}
      OUTBOX_MAIL_API_METRICS_PORT: ${OUTBOX_MAIL_API_METRICS_PORT:-9103}
    expose: ["9103"]
    ports: ["127.0.0.1:8901:8901"]
    volumes:
      - *templates
      - *attachments
      - *settings
      - *database-file
      - *keys-file
      - *sentry-file
      - *feedback-file
      - stored:/stored
      - {<<: *file, source: "${API_TOKENS_FILE:-./tokens.toml}", target: /tokens.toml}
    # Allows in-flight requests to commit and respond on shutdown.
    stop_grace_period: 40s
    healthcheck: {<<: *health, test: [CMD, healthcheck, "8901", /health]}
    depends_on: *after-migration

  # The web console: docker compose --profile console up -d
  console:
    <<: *service
    profiles: [console]
    command: [outbox-mail, console, --host=0.0.0.0]
    env_file: *env-files-with-stores
    environment:
      <<: [*environment, *database, *console-urls]
      OUTBOX_MAIL_CONSOLE_USERS: ${OUTBOX_MAIL_CONSOLE_USERS-/users.toml}
      OUTBOX_MAIL_CONSOLE_PASSWORD:
      OUTBOX_MAIL_CONSOLE_PASSWORD_FILE:
      # The erasure log, used to repeat erasures after a PostgreSQL restore.
      OUTBOX_MAIL_ERASURE_LIST: ${OUTBOX_MAIL_ERASURE_LIST:-/erasures/erased.jsonl}
    ports: ["127.0.0.1:8900:8900"]
    volumes:
      - *templates
      - *attachments
      - *settings
      - *database-file
      - *password-file
      - *sentry-file
      - stored:/stored:ro
      - erasures:/erasures
      - {<<: *file, source: "${CONSOLE_USERS_FILE:-./users.toml}", target: /users.toml}
    healthcheck: {<<: *health, test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/8900"]}
    depends_on: *after-migration

  mail:
    image: axllent/mailpit:v1.30.6
    profiles: [mail]
    ports: ["127.0.0.1:8025:8025"]
    restart: unless-stopped

volumes:
  postgres:
  redis:
  stored:
  erasures:
