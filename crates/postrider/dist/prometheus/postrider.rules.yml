# Prometheus alert rules for Postrider.
#
# runbook_url points to the manual that the Debian package installs. If you host it elsewhere, replace the part before
# the #. Adjust the thresholds to your workload.
#
# A deployment is identified by cluster, namespace, job, database and slot. Labels that are not set do no harm.
# Tests: promtool test rules postrider.rules.test.yml

groups:
  - name: postrider
    rules:
      # One series for each relay, with its database. The second term keeps the recent counter increases of a relay
      # that has stopped. The third covers releases without this metric.
      - record: relay:postrider_info:group
        expr: |
          topk by (cluster, namespace, job, instance, slot) (1,
            postrider_info
              or on (cluster, namespace, job, instance, slot) last_over_time(postrider_info[15m])
              or on (cluster, namespace, job, instance, slot)
                group by (cluster, namespace, job, instance, slot, database) ({__name__=~"postrider.+", slot!=""})
          )

      - record: relay:postrider_ready:joined
        expr: postrider_ready * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group

      # The first "unless" ignores a relay whose postgres.url has changed. The last ignores the history of relays
      # that had no database label before an upgrade.
      - alert: PostriderAbsent
        expr: |
          max by (cluster, namespace, job, database, slot) (
            max_over_time(relay:postrider_ready:joined{reason="ready"}[1d]) unless ignoring (database) relay:postrider_ready:joined
          )
            unless on (cluster, namespace, job, database, slot) relay:postrider_ready:joined
            unless group by (cluster, namespace, job, slot) (relay:postrider_ready:joined)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No relay runs for slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }}"
          description: "A relay ran within the last day, but none is running now. Undelivered events accumulate in PostgreSQL. Start a relay."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderabsent

      - alert: PostriderNotProgressing
        expr: |
          max by (cluster, namespace, job, database, slot) (relay:postrider_ready:joined{reason="ready"}) == 0
            unless on (cluster, namespace, job, database, slot) relay:postrider_ready:joined{reason=~"blocked|held|stalled"} == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No events are delivered from slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }}"
          description: "No relay of this slot is ready. Their reasons:{{ range query (printf `relay:postrider_ready:joined{cluster=%q, namespace=%q, job=%q, database=%q, slot=%q} == 1` $labels.cluster $labels.namespace $labels.job $labels.database $labels.slot) | sortByLabel `reason` }} {{ .Labels.reason }}{{ end }}."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridernotprogressing

      - alert: PostriderBlocked
        expr: max by (cluster, namespace, job, database, slot) (relay:postrider_ready:joined{reason="blocked"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "RabbitMQ blocks publishing for slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }}"
          description: "The broker has blocked the connection because of a memory or disk alarm. Delivery resumes when the alarm clears."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderblocked

      - alert: PostriderHeld
        expr: max by (cluster, namespace, job, database, slot) (relay:postrider_ready:joined{reason="held"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The relay of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} is holding undeliverable events"
          description: "Too many events in a row were undeliverable, or quarantine.scope is halt. Fix the cause shown in the log. The hold ends with the first successful delivery."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderheld

      - alert: PostriderStreamStalled
        expr: |
          max by (cluster, namespace, job, database, slot) (
            relay:postrider_ready:joined{reason="stalled"} == 1
              unless on (cluster, namespace, job, instance, slot) postrider_oldest_unconfirmed_seconds > 0
          )
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "PostgreSQL sends nothing on slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }}"
          description: "The relay is connected, but the stream does not advance. Its log names the cause, usually an unavailable standby in synchronized_standby_slots or, with polling, an unfinished commit."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderstreamstalled

      # This does not depend on readiness, so it also covers a relay whose reason keeps changing or that spills
      # every event. The last term avoids a second page for the same outage.
      - alert: PostriderNothingDelivered
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (
              (postrider_oldest_unconfirmed_seconds > 1 or postrider_oldest_spilled_seconds > 1 or postrider_scheduled_late_seconds > 1)
                unless increase(postrider_events_published_total[3m]) > 0
            ) * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
            unless on (cluster, namespace, job, database, slot)
              ALERTS{alertname=~"Postrider(NotProgressing|Blocked|Held)", alertstate="firing"}
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Events of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} are waiting and none is delivered"
          description: "The relay has had events to send for five minutes, and the broker has confirmed none. Run postrider status to see why."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridernothingdelivered

      - alert: PostriderSpilledEventsLate
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_oldest_spilled_seconds > 900)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A spilled event of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} has been waiting for {{ $value | humanizeDuration }}"
          description: "A queue is full, or an aggregate has more events than the relay can send in order. Other events are still delivered."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderspilledeventslate

      - alert: PostriderSpillNearlyFull
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_spilled_bytes / (postrider_spill_limit_bytes > 0) > 0.8)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Spilled events of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} use {{ $value | humanizePercentage }} of limits.spill_bytes"
          description: "At the limit, reading pauses for all aggregates. Fix what delays these events, or raise the limit."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderspillnearlyfull

      - alert: PostriderScheduledEventsLate
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_scheduled_late_seconds > 60)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A scheduled event of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} is {{ $value | humanizeDuration }} late"
          description: "The event is due, but the broker has not confirmed it. Run postrider status to see why."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderscheduledeventslate

      # The second term catches a recovery that finished before the first scrape.
      - alert: PostriderRecovered
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (increase(postrider_recoveries_total[15m]) > 0
                or (postrider_recoveries_total > 0 unless postrider_recoveries_total offset 15m))
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        labels:
          severity: warning
        annotations:
          summary: "The relay of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} recovered events from the outbox"
          description: "The slot was lost or had a gap. Events whose rows had already been deleted could not be recovered."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderrecovered

      - alert: PostriderEventsLate
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_oldest_unconfirmed_seconds > 300)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "An event of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} has been waiting for {{ $value | humanizeDuration }}"
          description: "The broker has not confirmed the oldest outstanding event. Run postrider tail to see why it is retried."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridereventslate

      # The difference is the time that an event has waited before the relay read it. PostriderEventsLate covers the time after
      # that. The ranges bridge short dips. The first "unless" ignores an event that stays the oldest one, because it is stuck and
      # was read again after a restart. The second leaves a relay that cannot read at all to PostriderNotProgressing.
      - alert: PostriderRelayBehind
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (
              max_over_time(postrider_lag_seconds[1m]) - max_over_time(postrider_oldest_unconfirmed_seconds[1m]) > 60
                unless postrider_oldest_unconfirmed_seconds - postrider_oldest_unconfirmed_seconds offset 1m > 45
                unless ignoring (reason) min_over_time(postrider_ready{reason=~"starting|postgres"}[1m]) == 1
            ) * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "The relay of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} is {{ $value | humanizeDuration }} behind the commits"
          description: "The relay has a backlog or the server sends slowly, so consumers receive every event late. Check whether postrider_lag_seconds is falling."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderrelaybehind

      - alert: PostriderPollingBehind
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_oldest_pending_seconds > 300)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Polling for slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} is {{ $value | humanizeDuration }} behind"
          description: "Events accumulate in postrider.captured. Run postrider status to see what the relay is waiting for."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderpollingbehind

      - alert: PostriderSlotRetainsWal
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_slot_retained_bytes > 10737418240)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Postgres keeps {{ $value | humanize1024 }}B of WAL for slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }}"
          description: "The disk will fill up if this continues. Run postrider doctor to find out what holds the slot back."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderslotretainswal

      - alert: PostriderSlotNotReserved
        expr: |
          max by (cluster, namespace, job, database, slot, status) (
            (postrider_slot_wal_status{status!="reserved"} == 1)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 1m
        labels:
          severity: '{{ if eq $labels.status "extended" }}warning{{ else }}critical{{ end }}'
        annotations:
          summary: "The WAL of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} is {{ $labels.status }}"
          description: "{{ if eq $labels.status `extended` }}The slot keeps more than max_wal_size.{{ else }}The slot keeps more than max_slot_wal_keep_size allows: the next checkpoint may invalidate it.{{ end }}"
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderslotnotreserved

      - alert: PostriderSlotNearlyLost
        expr: |
          min by (cluster, namespace, job, database, slot) (
            (clamp_min(postrider_slot_safe_bytes / (postrider_slot_safe_bytes + postrider_slot_retained_bytes), 0) < 0.25)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} is about to be invalidated"
          description: "Only {{ $value | humanizePercentage }} of max_slot_wal_keep_size is left. Restore delivery or raise the limit."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderslotnearlylost

      - alert: PostriderGap
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_gaps > 0)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        labels:
          severity: critical
        annotations:
          summary: "Slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} has a gap"
          description: "Some events may not have been sent. Run postrider recover before their rows are deleted."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridergap

      - alert: PostriderTableNotRead
        expr: |
          max by (cluster, namespace, job, database, slot, table) (
            (postrider_table_unread > 0)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} does not read {{ $labels.table }}"
          description: "The table's events are not sent. Deploy a relay that lists it, or run postrider init without it to complete its removal."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridertablenotread

      - alert: PostriderQuarantineGrows
        expr: |
          sum by (cluster, namespace, job, database, slot, reason) (
            (increase(postrider_events_quarantined_total{reason!="follower"}[15m]) > 0)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        labels:
          severity: warning
        annotations:
          summary: "Events of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} are being quarantined: {{ $labels.reason }}"
          description: "These events could not be delivered, and later events of their aggregates wait behind them. Fix the cause, then run postrider quarantine retry."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderquarantinegrows

      # The second term covers the rows that a relay leaves out before it is first scraped.
      - alert: PostriderRowsLeftOut
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (increase(postrider_left_out_rows_total[15m]) > 0
                or (postrider_left_out_rows_total > 0 unless postrider_left_out_rows_total offset 15m))
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        labels:
          severity: warning
        annotations:
          summary: "The relay of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} has left outbox rows out"
          description: "The relay will neither send nor mark these rows, and consumers may lack their present content. Run postrider status, and see the relay's log for the cause."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderrowsleftout

      - alert: PostriderPruningHeldBack
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_pruning_stopped > 0 or postrider_consumers_holding_pruning > 0)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Pruning has stopped for slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }}"
          description: "The last attempt to prune failed or was held back, so the outbox or an inbox grows. Run postrider prune with --dry-run, and see the relay's log."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderpruningheldback

      - alert: PostriderStandbyMissing
        expr: |
          max by (cluster, namespace, job, database, slot) (relay:postrider_ready:joined{reason="standby"}) == 0
            and on (cluster, namespace, job, database, slot)
              avg_over_time((max by (cluster, namespace, job, database, slot) (relay:postrider_ready:joined{reason="standby"}))[1d:1m]) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "No standby relay for slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }}"
          description: "A standby ran for most of the last day. If the active relay fails now, nothing takes over."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderstandbymissing

      - alert: PostriderDeploymentAmbiguous
        expr: |
          count by (cluster, namespace, job, database, slot) (
            group by (cluster, namespace, job, database, slot, instance) (relay:postrider_ready:joined{reason="ready"} == 1)
          ) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} deployments report as slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }}"
          description: "More than one relay with these labels is active, so one can hide the failure of another. Give their scrape targets different database labels."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderdeploymentambiguous

      - alert: PostriderCanarySilent
        expr: |
          max by (cluster, namespace, job, database, slot) (
            (postrider_canary_age_seconds > 180)
              * on (cluster, namespace, job, instance, slot) group_left (database) relay:postrider_info:group
          )
        labels:
          severity: critical
        annotations:
          summary: "No test event of slot {{ $labels.slot }}{{ with $labels.database }} in {{ . }}{{ end }} has arrived for {{ $value | humanizeDuration }}"
          description: "The canary's test events no longer reach its queue, so the path from PostgreSQL to consumers is interrupted. Run postrider doctor."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridercanarysilent

  # The first two alerts need the metrics of a consumer loop.
  - name: postrider-inbox
    rules:
      - alert: PostriderInboxDuplicates
        expr: |
          sum by (cluster, namespace, job, consumer, queue) (increase(postrider_inbox_duplicates_total[15m])) > 20
            and sum by (cluster, namespace, job, consumer, queue) (increase(postrider_inbox_duplicates_total[15m]))
              > 0.1 * sum by (cluster, namespace, job, consumer, queue) (increase(postrider_inbox_handled_total[15m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} receives many messages twice"
          description: "{{ $value | humanize }} duplicates in 15 minutes, more than a tenth of what it handled. None is handled twice, but something keeps resending or redelivering them."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxduplicates

      - alert: PostriderInboxRetries
        expr: |
          sum by (cluster, namespace, job, consumer, queue) (increase(postrider_inbox_retries_total[15m])) > 20
            and sum by (cluster, namespace, job, consumer, queue) (increase(postrider_inbox_retries_total[15m]))
              > 0.1 * sum by (cluster, namespace, job, consumer, queue) (increase(postrider_inbox_handled_total[15m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} retries many messages"
          description: "{{ $value | humanize }} attempts failed in 15 minutes, more than a tenth of what it handled."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxretries

      - alert: PostriderInboxUnreadable
        expr: min by (cluster, namespace, consumer) (postrider_consumer_inbox_readable) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The relay cannot read the inbox of {{ $labels.consumer }}"
          description: "The consumer may be down, its other inbox alerts are silent, and pruning keeps all rows. The relay's status page or log has the error."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxunreadable

      # The following metrics come from the consumer's database. The active relay reads them for a described consumer, and its
      # series have the label slot. An exporter with inbox.queries.yml reads them for any consumer. If both find the same
      # problem, only the exporter's alert fires. Relays that describe the same consumer raise one alert together.
      - alert: PostriderInboxFailed
        expr: |
          max by (cluster, namespace, job, consumer) (postrider_inbox_open_messages{slot="", status="failed"}) > 0
            or on (cluster, consumer) max by (cluster, namespace, inbox, consumer) (postrider_inbox_open_messages{slot!="", status="failed"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} has {{ $value }} messages that it could not handle"
          description: "Their last attempt failed. They are retried if they are still queued. Use postrider parked to inspect the others."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxfailed

      - alert: PostriderInboxStopped
        expr: |
          max by (cluster, namespace, job, consumer) (postrider_inbox_deferred_stopped_messages{slot=""}) > 0
            or on (cluster, consumer) max by (cluster, namespace, inbox, consumer) (postrider_inbox_deferred_stopped_messages{slot!=""}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} has stopped {{ $value }} messages"
          description: "They are not retried, and later messages of their aggregates wait behind them. Run postrider inbox list --consumer {{ $labels.consumer }}."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxstopped

      - alert: PostriderInboxNearlyFull
        expr: |
          (
            max by (cluster, namespace, job, consumer) (postrider_inbox_deferred_messages{slot=""} / postrider_inbox_deferred_limit_messages) > 0.5
              or max by (cluster, namespace, job, consumer) (postrider_inbox_deferred_bytes{slot=""} / postrider_inbox_deferred_limit_bytes) > 0.5
          ) or on (cluster, consumer) (
            max by (cluster, namespace, inbox, consumer) (postrider_inbox_deferred_messages{slot!=""} / postrider_inbox_deferred_limit_messages) > 0.5
              or max by (cluster, namespace, inbox, consumer) (postrider_inbox_deferred_bytes{slot!=""} / postrider_inbox_deferred_limit_bytes) > 0.5
          )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} has used {{ $value | humanizePercentage }} of its limit for deferred messages"
          description: "At the limit it stops consuming, for all aggregates. Run postrider inbox list --consumer {{ $labels.consumer }} to see why messages fail."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxnearlyfull

      # The second term notices sooner that nothing runs the retries, and also works with the queries of 0.4.0.
      - alert: PostriderInboxOverdue
        expr: |
          (
            max by (cluster, namespace, job, consumer) (postrider_inbox_deferred_oldest_seconds{slot=""}) > 900
              or max by (cluster, namespace, job, consumer) (postrider_inbox_deferred_overdue_seconds{slot=""}) > 600
          ) or on (cluster, consumer) (
            max by (cluster, namespace, inbox, consumer) (postrider_inbox_deferred_oldest_seconds{slot!=""}) > 900
              or max by (cluster, namespace, inbox, consumer) (postrider_inbox_deferred_overdue_seconds{slot!=""}) > 600
          )
        labels:
          severity: warning
        annotations:
          summary: "A deferred message of {{ $labels.consumer }} has waited for {{ $value | humanizeDuration }}"
          description: "Its retries fail or hang, it is stopped, or no process runs the retries of its queue. Run postrider inbox list --consumer {{ $labels.consumer }}."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxoverdue

      - alert: PostriderInboxHandlerHangs
        expr: |
          max by (cluster, namespace, job, instance, inbox) (postrider_inbox_longest_attempt_seconds{slot=""}) > 900
            or on (cluster, inbox) max by (cluster, namespace, inbox) (postrider_inbox_longest_attempt_seconds{slot!=""}) > 900
        labels:
          severity: warning
        annotations:
          summary: "A handler has been running for {{ $value | humanizeDuration }} in the database{{ with $labels.inbox }} {{ . }}{{ end }}{{ with $labels.instance }} of {{ . }}{{ end }}"
          description: "Its message and the later ones of that aggregate wait until it returns. Restart the process, and give the handler's calls a timeout."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxhandlerhangs

      # This needs RabbitMQ's own metrics; see prometheus.yml. A quorum queue does not report the age of its messages.
      # But if it held more of them 15 minutes ago than have been acknowledged since, one of those is still there.
      # The last term excludes a queue that was emptied in another way.
      - alert: PostriderQueueBehind
        expr: |
          max by (cluster, namespace, job, vhost, queue) (
            rabbitmq_detailed_queue_messages{job="postrider-queues", queue!~".*[.]parked|postrider[.]canary[.].*"} offset 15m
          ) > (
            sum by (cluster, namespace, job, vhost, queue) (increase(rabbitmq_detailed_channel_messages_acked_total[15m]))
              or 0 * max by (cluster, namespace, job, vhost, queue) (rabbitmq_detailed_queue_messages)
          ) and min_over_time((max by (cluster, namespace, job, vhost, queue) (rabbitmq_detailed_queue_messages))[15m:1m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A message has waited in the queue {{ $labels.queue }} for 15 minutes"
          description: "The queue's consumer is not running, is not ready or is too slow."
          runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderqueuebehind
