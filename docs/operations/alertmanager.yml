# Alertmanager configuration for outbox-mail. To extend an existing one, copy the child route and the inhibit rules.
route:
  receiver: on-call
  routes:
    # The maintenance alert only suppresses other alerts and sends no notification.
    - matchers: ['service = "outbox-mail"', 'severity = "none"']
      receiver: nobody

receivers:
  - name: on-call # Add your notification settings: https://prometheus.io/docs/alerting/latest/configuration/#receiver
  - name: nobody

inhibit_rules:
  # Maintenance for a provider, template or event type suppresses only its own alerts. The alert rules for a destination
  # check its maintenance themselves.
  - source_matchers: ['alertname = "OutboxMailMaintenance"', 'scope = "provider"']
    target_matchers: ['service = "outbox-mail"', 'alertname !~ "OutboxMailMaintenance.*"', 'provider != ""']
    equal: [job, channel, provider]
  - source_matchers: ['alertname = "OutboxMailMaintenance"', 'scope = "template"']
    target_matchers: ['service = "outbox-mail"', 'alertname !~ "OutboxMailMaintenance.*"', 'template != ""']
    equal: [job, channel, template]
  - source_matchers: ['alertname = "OutboxMailMaintenance"', 'scope = "type"']
    target_matchers: ['service = "outbox-mail"', 'alertname !~ "OutboxMailMaintenance.*"', 'kind != ""']
    equal: [job, channel, kind]
  # Maintenance for a whole channel suppresses that channel's alerts. Those about the database, the broker and the
  # processes have no channel, and are suppressed only if every channel in use is in maintenance.
  - source_matchers: ['alertname = "OutboxMailMaintenance"', 'scope =~ "all|all events"']
    target_matchers: ['service = "outbox-mail"', 'alertname !~ "OutboxMailMaintenance.*"']
    equal: [job, channel]
