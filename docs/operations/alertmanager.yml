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
  # Maintenance for a provider or template suppresses only that provider's or template's alerts.
  - source_matchers: ['alertname = "OutboxMailMaintenance"', 'scope = "provider"']
    target_matchers: ['service = "outbox-mail"', 'alertname !~ "OutboxMailMaintenance.*"', 'provider != ""']
    equal: [job, provider]
  - source_matchers: ['alertname = "OutboxMailMaintenance"', 'scope = "template"']
    target_matchers: ['service = "outbox-mail"', 'alertname !~ "OutboxMailMaintenance.*"', 'template != ""']
    equal: [job, template]
  # Maintenance for all email suppresses every email alert.
  - source_matchers: ['alertname = "OutboxMailMaintenance"', 'scope = "all"']
    target_matchers: ['service = "outbox-mail"', 'alertname !~ "OutboxMailMaintenance.*"', 'channel != "events"']
    equal: [job]
