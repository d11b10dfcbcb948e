# Prometheus alert rules for outbox-mail. Load this file with rule_files. See docs/reference/metrics.md for the metrics.
# The rules need a scrape_interval and an evaluation_interval of at most one minute.
#
# Every relay reports the same outbox gauges, so the rules deduplicate them with max by (job).
#
# The channels annotation lists the channels that a rule covers. An alert about one channel has the label channel, which
# is mail or events. An alert about something that both channels share, such as the database, has no such label.
#
# No alert starts after its cause has ended. A window such as increase(...[5m]) stays true after the cause, so no rule
# combines one with "for". A rule compares a value with "offset 1m" to find out whether the cause is still present.
#
# A read-only database stops all heartbeats and deliveries. The rules for those symptoms stay silent until five minutes
# after it has become writable, so that nobody restarts a worker that still has results to record.
#
# During a maintenance window, OutboxMailMaintenance fires and the inhibit rules in docs/operations/alertmanager.yml
# suppress the alerts for what is in maintenance. Metrics are still collected.
groups:
  - name: outbox-mail
    rules:
      # The last two lines add an alert without a channel if every channel in use is in maintenance.
      # Maintenance of all events has the scope "all events". An inhibit rule that matches scope="all" without comparing
      # channels would otherwise mute the alerts about email too.
      - alert: OutboxMailMaintenance
        expr: |
          max by (job, channel, scope, template, provider, kind, destination) (
            label_replace(outbox_mail_maintenance_active, "channel", "mail", "", "")
            or label_replace(outbox_events_maintenance_active{scope!="all"}, "channel", "events", "", "")
            or label_replace(
              label_replace(outbox_events_maintenance_active{scope="all"}, "channel", "events", "", ""),
              "scope", "all events", "", "")
          ) > 0
          or max by (job, scope) (outbox_mail_maintenance_active{scope="all"}) > 0
            unless on (job) (outbox_events_table_up unless on (job) outbox_events_maintenance_active{scope="all"})
        labels: {service: outbox-mail, severity: none}
        annotations:
          channels: mail, events
          summary: Maintenance is active for {{ $labels.scope }} {{ $labels.template }}{{ $labels.provider }}{{ $labels.kind }}{{ $labels.destination }}. Related alerts are suppressed.
          action: No action is needed. To end it early, run outbox-mail {{ if eq $labels.channel "events" }}events {{ end }}resume SCOPE NAME.
          runbook_url: runbooks.md#outboxmailmaintenance

      - alert: OutboxMailMaintenanceOverdue
        expr: |
          max by (job, channel, scope, template, provider, kind, destination) (
            label_replace(outbox_mail_maintenance_active{ends="false"}, "channel", "mail", "", "")
            or label_replace(outbox_events_maintenance_active{ends="false"}, "channel", "events", "", "")
          ) > 0
        for: 4h
        labels: {service: outbox-mail, severity: warning}
        annotations:
          channels: mail, events
          summary: Maintenance of {{ $labels.channel }} for {{ $labels.scope }} {{ $labels.template }}{{ $labels.provider }}{{ $labels.kind }}{{ $labels.destination }} has lasted over 4 hours.
          action: Run outbox-mail status to see who started it, and outbox-mail {{ if eq $labels.channel "events" }}events {{ end }}resume SCOPE NAME to end it.
          runbook_url: runbooks.md#outboxmailmaintenanceoverdue

      - alert: OutboxMailWaitsTooLong
        expr: |
          max by (job) (outbox_mail_oldest_due_pending_age_seconds) > 300
          unless on (job) max_over_time(outbox_mail_database_read_only[5m]) == 1
        for: 2m
        labels: {service: outbox-mail, channel: mail, severity: critical}
        annotations:
          channels: mail
          summary: The oldest due email has been waiting for {{ $value | humanizeDuration }}.
          action: Run outbox-mail doctor. If it finds only a backlog, add workers, unless the emails wait for a rate limit.
          runbook_url: runbooks.md#outboxmailwaitstoolong

      - alert: OutboxMailStuckSending
        expr: |
          max by (job, channel) (
            label_replace(outbox_mail_oldest_sending_age_seconds, "channel", "mail", "", "")
            or label_replace(outbox_events_oldest_sending_age_seconds, "channel", "events", "", "")
          ) > 600
          unless on (job) max_over_time(outbox_mail_database_read_only[5m]) == 1
        for: 2m
        labels: {service: outbox-mail, severity: critical}
        annotations:
          channels: mail, events
          summary: An {{ if eq $labels.channel "events" }}event{{ else }}email{{ end }} has been SENDING for {{ $value | humanizeDuration }} and the reaper has not recovered it.
          action: Check that beat is running and that a worker consumes the outbox.upkeep queue.
          runbook_url: runbooks.md#outboxmailstucksending

      - alert: OutboxMailUnseen
        expr: |
          (max by (job) (outbox_mail_table_up) == 0 or max by (job) (outbox_events_table_up) == 0)
          unless on (job) max_over_time(outbox_mail_database_read_only[5m]) == 1
        for: 3m
        labels: {service: outbox-mail, severity: critical}
        annotations:
          channels: mail, events
          summary: The relay cannot query the database for metrics.
          action: Check that PostgreSQL is running. Pending messages are not lost.
          runbook_url: runbooks.md#outboxmailunseen

      - alert: OutboxMailDatabaseReadOnly
        expr: max by (job) (outbox_mail_database_read_only) == 1
        for: 1m
        labels: {service: outbox-mail, severity: critical}
        annotations:
          channels: mail, events
          summary: The database is read-only, so nothing can be enqueued or sent.
          action: Check whether its disk is full or it is a standby. Do not restart the workers, because that causes duplicates.
          runbook_url: runbooks.md#outboxmaildatabasereadonly

      - alert: OutboxMailNotMeasured
        expr: absent(outbox_mail_table_up)
        for: 5m
        labels: {service: outbox-mail, severity: critical}
        annotations:
          channels: mail, events
          summary: Prometheus is not receiving metrics from any relay.
          action: Start a relay with OUTBOX_MAIL_RELAY_METRICS_PORT set, and check the Prometheus targets page.
          runbook_url: runbooks.md#outboxmailnotmeasured

      - alert: OutboxMailProcessMissing
        expr: |
          max by (job, kind) (outbox_mail_processes{state="alive"}) == 0
          unless on (job) max_over_time(outbox_mail_database_read_only[5m]) == 1
        for: 3m
        labels: {service: outbox-mail, severity: critical}
        annotations:
          channels: mail, events
          summary: No {{ $labels.kind }} process has a recent heartbeat.
          action: Run outbox-mail health, check the process log, and restart the process.
          runbook_url: runbooks.md#outboxmailprocessmissing

      # The alert starts if there is an error in the last minute and there was one 5 to 10 minutes ago, so one short outage
      # is silent. It then continues until five minutes pass without an error.
      - alert: OutboxMailBrokerUnreachable
        expr: |
          sum by (job) (increase(outbox_mail_publish_errors_total[5m])) > 0
          and on (job) (
            (
              outbox_mail_publish_errors_total > outbox_mail_publish_errors_total offset 1m
              and on (job) increase(outbox_mail_publish_errors_total[5m] offset 5m) > 0
            )
            or ALERTS{alertname="OutboxMailBrokerUnreachable"}
          )
        labels: {service: outbox-mail, severity: warning}
        annotations:
          channels: mail, events
          summary: The relay cannot connect to the broker.
          action: Check that Redis is running. Publishing resumes automatically.
          runbook_url: runbooks.md#outboxmailbrokerunreachable

      - alert: OutboxMailBrokerLostContents
        expr: sum by (job) (increase(outbox_mail_broker_lost_total[15m])) > 0
        labels: {service: outbox-mail, severity: warning}
        annotations:
          channels: mail, events
          summary: The broker lost data. The affected messages are being republished.
          action: Find out why Redis was restarted or flushed, and check that maxmemory-policy is noeviction.
          runbook_url: runbooks.md#outboxmailbrokerlostcontents

      # The alert starts and ends like OutboxMailBrokerUnreachable.
      - alert: OutboxMailDatabaseErrors
        expr: |
          sum by (job, process) (increase(outbox_mail_database_errors_total[5m])) > 0
          and on (job, process) (
            (
              outbox_mail_database_errors_total > outbox_mail_database_errors_total offset 1m
              and on (job, process) increase(outbox_mail_database_errors_total[5m] offset 5m) > 0
            )
            or ALERTS{alertname="OutboxMailDatabaseErrors"}
          )
          unless on (job) max_over_time(outbox_mail_database_read_only[5m]) == 1
        labels: {service: outbox-mail, severity: warning}
        annotations:
          channels: mail, events
          summary: A {{ $labels.process }} process cannot use the database.
          action: Check the PostgreSQL log and connection limit.
          runbook_url: runbooks.md#outboxmaildatabaseerrors

      - alert: OutboxMailProviderHeld
        expr: max by (job, provider, error_class) (outbox_mail_provider_hold_active) > 0
        for: 1m
        labels: {service: outbox-mail, channel: mail, severity: critical}
        annotations:
          channels: mail
          summary: Provider {{ $labels.provider }} is down ({{ $labels.error_class }}).
          action: Run outbox-mail doctor. For an operator error, fix the key, domain or URL. Otherwise check the provider's status page.
          runbook_url: runbooks.md#outboxmailproviderheld

      - alert: OutboxMailOperatorsFault
        expr: max by (job, error_code) (outbox_mail_waiting_for_operator) > 0
        for: 5m
        labels: {service: outbox-mail, channel: mail, severity: critical}
        annotations:
          channels: mail
          summary: A configuration problem is blocking some emails ({{ $labels.error_code }}).
          action: Run outbox-mail doctor and fix the provider's key, domain or URL. Waiting emails do not use attempts.
          runbook_url: runbooks.md#outboxmailoperatorsfault

      - alert: OutboxMailAccountsRejected
        expr: max by (job, error_code) (outbox_mail_rejected_accounts) > 0
        for: 5m
        labels: {service: outbox-mail, channel: mail, severity: warning}
        annotations:
          channels: mail
          summary: 'Accounts whose emails a shared provider rejects with {{ $labels.error_code }}: {{ $value }}.'
          action: Run outbox-mail status to see the accounts, and ask their owners to verify their From addresses.
          runbook_url: runbooks.md#outboxmailaccountsrejected

      # The ratio also rises when sent emails leave the gauge's 15 minutes. So the alert starts only in a minute with new
      # failures, and then continues while the ratio is high. last_over_time() bridges a missed scrape or a relay's restart.
      - alert: OutboxMailManyFailures
        expr: |
          sum by (job) (max by (job, template, cause) (outbox_mail_failed_lately))
            / (sum by (job) (max by (job, template, cause) (outbox_mail_failed_lately)) + max by (job) (outbox_mail_sent_lately))
          > 0.05
          and sum by (job) (max by (job, template, cause) (outbox_mail_failed_lately)) > 10
          and on (job) (
            (
              max by (job, template, cause) (outbox_mail_failed_lately)
              unless max by (job, template, cause) (outbox_mail_failed_lately)
                <= max by (job, template, cause) (last_over_time(outbox_mail_failed_lately[2m] offset 1m))
            )
            or ALERTS{alertname="OutboxMailManyFailures"}
          )
        labels: {service: outbox-mail, channel: mail, severity: warning}
        annotations:
          channels: mail
          summary: >-
            {{ $value | humanizePercentage }} of recently finished emails failed.
            {{- with printf `sum(max by (template) (outbox_mail_failed_lately{job=%q,cause="account"}))` $labels.job | query }}
            Failures at accounts' own providers: {{ . | first | value }}.{{ end }}
          action: Run outbox-mail status for the error codes and outbox-mail list --status failed for the messages.
          runbook_url: runbooks.md#outboxmailmanyfailures

      # The gauge counts at most 100,000 notifications, so the number of sent emails is capped to match.
      # Like OutboxMailManyFailures, the alert starts only in a minute with new notifications.
      - alert: OutboxMailManyBounces
        expr: |
          (
            (sum by (job, kind) (max by (job, provider, kind) (outbox_mail_feedback_lately{kind="hard_bounce"})) > 10)
              > on (job) group_left () (0.05 * clamp_max(max by (job) (outbox_mail_sent_lately), 100000))
            or (sum by (job, kind) (max by (job, provider, kind) (outbox_mail_feedback_lately{kind="complaint"})) > 3)
              > on (job) group_left () (0.003 * clamp_max(max by (job) (outbox_mail_sent_lately), 100000))
          )
          and on (job, kind) (
            (
              max by (job, provider, kind) (outbox_mail_feedback_lately)
              unless max by (job, provider, kind) (outbox_mail_feedback_lately)
                <= max by (job, provider, kind) (last_over_time(outbox_mail_feedback_lately[2m] offset 1m))
            )
            or ALERTS{alertname="OutboxMailManyBounces"}
          )
        labels: {service: outbox-mail, channel: mail, severity: warning}
        annotations:
          channels: mail
          summary: '{{ $value }} notifications of kind {{ $labels.kind }} arrived in the last 15 minutes.'
          action: Find the template that causes them and pause it, before the provider suspends your account.
          runbook_url: runbooks.md#outboxmailmanybounces

      - alert: OutboxMailTemplateFails
        expr: max by (job, template) (outbox_mail_failed_lately{cause="template"}) > 0
        labels: {service: outbox-mail, channel: mail, severity: warning}
        annotations:
          channels: mail
          summary: Template {{ $labels.template }} fails to render.
          action: Fix the template, then requeue the failed messages as described in the runbook.
          runbook_url: runbooks.md#outboxmailtemplatefails

      - alert: OutboxMailProducerFails
        expr: max by (job, template) (outbox_mail_failed_lately{cause="producer"}) > 0
        labels: {service: outbox-mail, channel: mail, severity: warning}
        annotations:
          channels: mail
          summary: An application is enqueuing {{ $labels.template }} with invalid parameters, addresses or attachments.
          action: Run outbox-mail list --status failed --template {{ $labels.template }} to see the errors.
          runbook_url: runbooks.md#outboxmailproducerfails

      - alert: OutboxMailDuplicateSent
        expr: |
          sum by (job, channel, template, kind) (
            label_replace(increase(outbox_mail_accepted_again_total[1h]), "channel", "mail", "", "")
            or label_replace(increase(outbox_events_accepted_again_total[1h]), "channel", "events", "", "")
          ) > 0
        labels: {service: outbox-mail, severity: warning}
        annotations:
          channels: mail, events
          summary: An {{ if eq $labels.channel "events" }}event of type {{ $labels.kind }}{{ else }}email with template {{ $labels.template }}{{ end }} was sent twice.
          action: A worker's lease expired during a send. If this recurs, increase OUTBOX_MAIL_LEASE_SECONDS.
          runbook_url: runbooks.md#outboxmailduplicatesent

      - alert: OutboxMailLeasesRunOut
        expr: |
          sum by (job, channel) (
            label_replace(increase(outbox_mail_reaped_total[15m]), "channel", "mail", "", "")
            or label_replace(increase(outbox_events_reaped_total[15m]), "channel", "events", "", "")
          ) > 5
        labels: {service: outbox-mail, severity: warning}
        annotations:
          channels: mail, events
          summary: Leases are expiring because workers are crashing or hanging.
          action: Check the workers' logs and memory use. The given_up result counts messages that failed for this reason.
          runbook_url: runbooks.md#outboxmailleasesrunout

      # The provider is slow now, and was slow in each of the last ten minutes. The alert starts only in a minute with slow sends.
      - alert: OutboxMailProviderSlow
        expr: |
          histogram_quantile(0.95, sum by (job, provider, le) (rate(outbox_mail_send_seconds_bucket{provider!="account"}[10m]))) > 20
          and count_over_time(
            (histogram_quantile(0.95, sum by (job, provider, le) (rate(outbox_mail_send_seconds_bucket[10m]))) > 20)[10m:1m]
          ) >= 10
          and on (job, provider) (
            histogram_quantile(0.95, sum by (job, provider, le) (
              outbox_mail_send_seconds_bucket - outbox_mail_send_seconds_bucket offset 1m
            )) > 20
            or ALERTS{alertname="OutboxMailProviderSlow"}
          )
        labels: {service: outbox-mail, channel: mail, severity: warning}
        annotations:
          channels: mail
          summary: The p95 response time of provider {{ $labels.provider }} exceeds 20 seconds.
          action: Check the provider's status page. Sends time out after OUTBOX_MAIL_SEND_DEADLINE_SECONDS.
          runbook_url: runbooks.md#outboxmailproviderslow

      - alert: OutboxMailPausedForLong
        expr: |
          max by (job, channel, scope) (
            label_replace(outbox_mail_hold_active{maintenance="false"}, "channel", "mail", "", "")
            or label_replace(
              label_replace(outbox_events_hold_active{maintenance="false"}, "channel", "events", "", ""),
              "scope", "destination", "scope", "provider")
          ) > 0
        for: 1h
        labels: {service: outbox-mail, severity: warning}
        annotations:
          channels: mail, events
          summary: A pause of {{ $labels.channel }} with scope {{ $labels.scope }} has been active for over an hour.
          action: Run outbox-mail status to see the reason, and outbox-mail {{ if eq $labels.channel "events" }}events {{ end }}resume SCOPE NAME to end the pause.
          runbook_url: runbooks.md#outboxmailpausedforlong

      - alert: OutboxMailAccountsHeld
        expr: max by (job) (outbox_mail_held_accounts) > 0
        for: 15m
        labels: {service: outbox-mail, severity: warning}
        annotations:
          channels: mail, events
          summary: 'Held accounts with waiting messages: {{ $value }}.'
          action: Run outbox-mail doctor to see the accounts, and ask their owners to correct their settings.
          runbook_url: runbooks.md#outboxmailaccountsheld

  # These alerts do not fire during a destination's maintenance window. The backlog alert stays off for another hour.
  - name: outbox-mail events
    rules:
      - alert: OutboxMailDestinationHeld
        expr: max by (job, destination) (outbox_events_destination_state{state="held"}) > 0
        for: 1m
        labels: {service: outbox-mail, channel: events, severity: critical}
        annotations:
          channels: events
          summary: Destination {{ $labels.destination }} is down.
          action: Run outbox-mail events status to see the last error. Fix the URL or secret, or contact the destination's owner.
          runbook_url: runbooks.md#outboxmaildestinationheld

      - alert: OutboxMailDestinationLate
        expr: |
          max by (job, destination) (outbox_events_destination_oldest_waiting_age_seconds) > 900
          unless on (job, destination)
          max by (job, destination) (max_over_time(outbox_events_destination_state{state!="open"}[1h])) > 0
          unless on (job) max_over_time(outbox_mail_database_read_only[5m]) == 1
        for: 5m
        labels: {service: outbox-mail, channel: events, severity: warning}
        annotations:
          channels: events
          summary: The oldest event for {{ $labels.destination }} has been waiting for {{ $value | humanizeDuration }}.
          action: Run outbox-mail events list --status pending to see the errors, and check that enough workers are running.
          runbook_url: runbooks.md#outboxmaildestinationlate

      - alert: OutboxMailEntitiesBlocked
        expr: |
          max by (job, destination) (outbox_events_destination_blocked_entities) > 0
          unless on (job, destination)
          max by (job, destination) (outbox_events_destination_state{state="maintenance"}) > 0
        for: 5m
        labels: {service: outbox-mail, channel: events, severity: warning}
        annotations:
          channels: events
          summary: Failed events or a cycle block {{ $value }} entities at {{ $labels.destination }}.
          action: Run outbox-mail events status to see what the events wait for.
          runbook_url: runbooks.md#outboxmailentitiesblocked

      - alert: OutboxMailEventsNotRouted
        expr: |
          max by (job) (outbox_events_oldest_unrouted_age_seconds) > 300
          unless on (job) max_over_time(outbox_mail_database_read_only[5m]) == 1
        for: 2m
        labels: {service: outbox-mail, channel: events, severity: critical}
        annotations:
          channels: events
          summary: An event has been waiting {{ $value | humanizeDuration }} to be routed.
          action: Check the relay's log and that OUTBOX_MAIL_DESTINATIONS is set.
          runbook_url: runbooks.md#outboxmaileventsnotrouted

      # Workers handle a Sync's changes during maintenance too, so a window does not explain this alert.
      - alert: OutboxMailSyncMissesChanges
        expr: |
          max by (job, destination, cause) (outbox_events_sync_problems) > 0
          unless on (job) max_over_time(outbox_mail_database_read_only[5m]) == 1
        for: 5m
        labels: {service: outbox-mail, channel: events, severity: warning}
        annotations:
          channels: events
          summary: Changes do not reach the Sync of {{ $labels.destination }} ({{ $labels.cause }}).
          action: Run outbox-mail doctor in a worker's environment to see the remedy.
          runbook_url: runbooks.md#outboxmailsyncmisseschanges
