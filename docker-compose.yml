# Single-host production setup: docker compose up -d --build. Secrets and settings are in .env (see .env.example).
# `docker compose --profile mail up` adds a mail catcher for inspecting outgoing email, `--profile api` the HTTP
# service, and `--profile console` the web console.

name: outbox-mail

x-environment: &environment
  # Beat's database role, which cannot read messages. Services that read them override this URL.
  OUTBOX_MAIL_DATABASE_URL: postgresql://outbox${BEAT_DATABASE_PASSWORD:+_beat}:${BEAT_DATABASE_PASSWORD:-${POSTGRES_PASSWORD}}@postgres:5432/outbox
  # For outbox-mail doctor. Services that use Redis have their own credentials.
  OUTBOX_MAIL_BROKER_URL: redis://${DOCTOR_REDIS_PASSWORD:+doctor}:${DOCTOR_REDIS_PASSWORD:-${REDIS_PASSWORD}}@redis:6379/0
  # Only workers receive these credentials.
  OUTBOX_MAIL_PROVIDER_URL: ""
  OUTBOX_MAIL_PROVIDER_URL_FILE: ""
  OUTBOX_MAIL_PROVIDERS: ""
  OUTBOX_MAIL_DEFAULT_SENDER: ${OUTBOX_MAIL_DEFAULT_SENDER:?set it in .env}
  OUTBOX_MAIL_MESSAGE_ID_DOMAIN: ${OUTBOX_MAIL_MESSAGE_ID_DOMAIN:?set it in .env}
  OUTBOX_MAIL_TEMPLATES: /templates
  # Your own attachments, and uploads that the HTTP service writes and workers delete.
  OUTBOX_MAIL_ATTACHMENT_STORES: file:///attachments,file:///stored
  OUTBOX_MAIL_METRICS_HOST: 0.0.0.0
  # Every container receives all of .env, so blank these secrets. Services that need one get it in a URL.
  POSTGRES_PASSWORD: ""
  PRODUCER_DATABASE_PASSWORD: ""
  RELAY_DATABASE_PASSWORD: ""
  WORKER_DATABASE_PASSWORD: ""
  BEAT_DATABASE_PASSWORD: ""
  CONSOLE_DATABASE_PASSWORD: ""
  API_DATABASE_PASSWORD: ""
  REDIS_PASSWORD: ""
  RELAY_REDIS_PASSWORD: ""
  WORKER_REDIS_PASSWORD: ""
  BEAT_REDIS_PASSWORD: ""
  FLOWER_REDIS_PASSWORD: ""
  DOCTOR_REDIS_PASSWORD: ""
  FLOWER_PASSWORD: ""
  OUTBOX_MAIL_CONSOLE_PASSWORD: ""
  OUTBOX_MAIL_PARAMETER_KEYS: ""
  OUTBOX_MAIL_PARAMETER_KEYS_FILE: ""
  OUTBOX_MAIL_DKIM_KEYS: ""
  OUTBOX_MAIL_DKIM_KEYS_FILE: ""
  OUTBOX_MAIL_DKIM_WITHOUT_KEY: send

x-service: &service
  # Only migrate builds the image, because concurrent builds of the same tag fail.
  image: outbox-mail:latest
  pull_policy: never
  # All other settings in .env also apply. A misspelt name prevents the container from starting.
  env_file: [{path: .env, required: false}]
  environment: *environment
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  volumes:
    - &templates ${TEMPLATES_FOLDER:-./examples/shop/templates}:/templates:ro
    - &attachments ${ATTACHMENTS_FOLDER:-./attachments}:/attachments:ro
    - &settings ${SETTINGS_FOLDER:-./settings}:/settings:ro

x-health: &health
  interval: 30s
  timeout: 15s
  start_period: 60s
  retries: 3

x-after-migration: &after-migration
  logins: {condition: service_completed_successfully}
  redis: {condition: service_healthy}

services:
  postgres:
    image: &postgres postgres:18.7
    environment:
      POSTGRES_USER: outbox
      POSTGRES_DB: outbox
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it in .env}
    # For producers on this machine; those in containers join the network.
    ports: ["127.0.0.1:5432:5432"]
    volumes: [postgres:/var/lib/postgresql]
    shm_size: 256m
    restart: unless-stopped
    stop_grace_period: 60s
    healthcheck:
      test: ["CMD-SHELL", "pg_isready --username=outbox --dbname=outbox"]
      interval: 5s
      timeout: 5s
      retries: 10

  redis:
    image: redis:8.10.3
    environment:
      REDIS_PASSWORD: ${REDIS_PASSWORD:?set it in .env}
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
    environment:
      <<: *environment
      OUTBOX_MAIL_DATABASE_URL: postgresql://outbox:${POSTGRES_PASSWORD:?set it in .env}@postgres:5432/outbox
    restart: "no"
    healthcheck: {disable: true}
    depends_on:
      postgres: {condition: service_healthy}

  # Creates a least-privilege database role for each password in .env, such as RELAY_DATABASE_PASSWORD. A
  # service without a password connects as the owner of the tables.
  logins:
    image: *postgres
    environment:
      PGHOST: postgres
      PGUSER: outbox
      PGPASSWORD: ${POSTGRES_PASSWORD:?set it in .env}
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
          cat /roles.sql
          env | sed -n "s/^\([A-Z]*\)_DATABASE_PASSWORD=\(..*\)/ALTER ROLE outbox_\1 LOGIN PASSWORD '\2';/p"
        } | psql --quiet --no-psqlrc --set=ON_ERROR_STOP=1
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
      <<: *environment
      OUTBOX_MAIL_BROKER_URL: redis://${RELAY_REDIS_PASSWORD:+relay}:${RELAY_REDIS_PASSWORD:-${REDIS_PASSWORD}}@redis:6379/0
      OUTBOX_MAIL_DATABASE_URL: postgresql://outbox${RELAY_DATABASE_PASSWORD:+_relay}:${RELAY_DATABASE_PASSWORD:-${POSTGRES_PASSWORD}}@postgres:5432/outbox
      OUTBOX_MAIL_RELAY_METRICS_PORT: "9101"
    expose: ["9101"]
    stop_grace_period: 30s
    healthcheck: {<<: *health, test: [CMD, python, -m, outbox_mail.service.relay, --health]}
    depends_on: *after-migration

  worker:
    <<: *service
    command: [outbox-mail, worker, --loglevel=INFO]
    environment:
      <<: *environment
      OUTBOX_MAIL_BROKER_URL: redis://${WORKER_REDIS_PASSWORD:+worker}:${WORKER_REDIS_PASSWORD:-${REDIS_PASSWORD}}@redis:6379/0
      OUTBOX_MAIL_PROVIDER_URL: ${OUTBOX_MAIL_PROVIDER_URL:-}
      OUTBOX_MAIL_PROVIDER_URL_FILE: ${OUTBOX_MAIL_PROVIDER_URL_FILE:-}
      OUTBOX_MAIL_PROVIDERS: ${OUTBOX_MAIL_PROVIDERS:-}
      OUTBOX_MAIL_PARAMETER_KEYS: ${OUTBOX_MAIL_PARAMETER_KEYS:-}
      OUTBOX_MAIL_PARAMETER_KEYS_FILE: ${OUTBOX_MAIL_PARAMETER_KEYS_FILE:-}
      OUTBOX_MAIL_DKIM_KEYS: ${OUTBOX_MAIL_DKIM_KEYS:-}
      OUTBOX_MAIL_DKIM_KEYS_FILE: ${OUTBOX_MAIL_DKIM_KEYS_FILE:-}
      OUTBOX_MAIL_DKIM_WITHOUT_KEY: ${OUTBOX_MAIL_DKIM_WITHOUT_KEY:-send}
      OUTBOX_MAIL_REMOTE_CONTROL: ${OUTBOX_MAIL_REMOTE_CONTROL:-inspect}
      OUTBOX_MAIL_DATABASE_URL: postgresql://outbox${WORKER_DATABASE_PASSWORD:+_worker}:${WORKER_DATABASE_PASSWORD:-${POSTGRES_PASSWORD}}@postgres:5432/outbox
      OUTBOX_MAIL_WORKER_PROCESSES: ${OUTBOX_MAIL_WORKER_PROCESSES:-1}
      OUTBOX_MAIL_WORKER_METRICS_PORT: "9102"
    expose: ["9102"]
    volumes:
      - *templates
      - *attachments
      - *settings
      - ${SECRETS_FOLDER:-./secrets}:/secrets:ro
      - stored:/stored
    # Longer than the send deadline, so that in-flight messages are finished and recorded on shutdown.
    stop_grace_period: 75s
    healthcheck: {<<: *health, test: [CMD, outbox-mail, health, worker, --here]}
    depends_on: *after-migration

  beat:
    <<: *service
    command: [celery, -A, outbox_mail.service.tasks, beat, --loglevel=INFO]
    environment:
      <<: *environment
      OUTBOX_MAIL_BROKER_URL: redis://${BEAT_REDIS_PASSWORD:+beat}:${BEAT_REDIS_PASSWORD:-${REDIS_PASSWORD}}@redis:6379/0
    healthcheck: {<<: *health, test: [CMD, outbox-mail, health, beat, --here]}
    depends_on: *after-migration

  flower:
    <<: *service
    command: [celery, -A, outbox_mail.service.tasks, flower]
    environment:
      <<: *environment
      OUTBOX_MAIL_BROKER_URL: redis://${FLOWER_REDIS_PASSWORD:+flower}:${FLOWER_REDIS_PASSWORD:-${REDIS_PASSWORD}}@redis:6379/0
      FLOWER_ADDRESS: 0.0.0.0
      FLOWER_PORT: "5555"
      FLOWER_BASIC_AUTH: outbox:${FLOWER_PASSWORD:?set it in .env}
    ports: ["127.0.0.1:5555:5555"]
    healthcheck:
      <<: *health
      test: python -c "import urllib.request; urllib.request.urlopen('http://127.0.0.1:5555/healthcheck', timeout=5)"
    depends_on: *after-migration

  # For producers that can't reach PostgreSQL: docker compose --profile api up -d
  api:
    <<: *service
    profiles: [api]
    command: [outbox-mail, api, --host=0.0.0.0]
    environment:
      <<: *environment
      OUTBOX_MAIL_DATABASE_URL: postgresql://outbox${API_DATABASE_PASSWORD:+_api}:${API_DATABASE_PASSWORD:-${POSTGRES_PASSWORD}}@postgres:5432/outbox
      OUTBOX_MAIL_PARAMETER_KEYS: ${OUTBOX_MAIL_PARAMETER_KEYS:-}
      OUTBOX_MAIL_API_TOKENS: /tokens.toml
      OUTBOX_MAIL_API_METRICS_PORT: "9103"
    expose: ["9103"]
    ports: ["127.0.0.1:8901:8901"]
    volumes:
      - *templates
      - *attachments
      - *settings
      - stored:/stored
      - ${API_TOKENS_FILE:-./tokens.toml}:/tokens.toml:ro
    # Allows in-flight requests to commit and respond on shutdown.
    stop_grace_period: 40s
    healthcheck:
      <<: *health
      test: python -c "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8901/health', timeout=12)"
    depends_on: *after-migration

  # The web console: docker compose --profile console up -d
  console:
    <<: *service
    profiles: [console]
    command: [outbox-mail, console, --host=0.0.0.0]
    environment:
      <<: *environment
      OUTBOX_MAIL_DATABASE_URL: postgresql://outbox${CONSOLE_DATABASE_PASSWORD:+_console}:${CONSOLE_DATABASE_PASSWORD:-${POSTGRES_PASSWORD}}@postgres:5432/outbox
      OUTBOX_MAIL_CONSOLE_USERS: /users.toml
      # The erasure log, used to repeat erasures after a PostgreSQL restore.
      OUTBOX_MAIL_ERASURE_LIST: /erasures/erased.jsonl
      OUTBOX_MAIL_CONSOLE_PASSWORD: ${OUTBOX_MAIL_CONSOLE_PASSWORD:-}
    ports: ["127.0.0.1:8900:8900"]
    volumes:
      - *templates
      - *attachments
      - *settings
      - stored:/stored:ro
      - erasures:/erasures
      - ${CONSOLE_USERS_FILE:-./users.toml}:/users.toml:ro
    healthcheck:
      <<: *health
      test: python -c "import socket; socket.create_connection(('127.0.0.1', 8900), 5)"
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
