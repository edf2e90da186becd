# promtool test rules postrider.rules.test.yml
#
# Each test has series that fire an alert, and similar series that must not.

rule_files:
  - postrider.rules.yml

evaluation_interval: 1m

tests:
  - name: all is well, with one relay, and with two of which one stands by
    interval: 1m
    input_series:
      - {series: 'postrider_ready{slot="one", instance="a", reason="ready"}', values: "1x180"}
      - {series: 'postrider_ready{slot="one", instance="a", reason="standby"}', values: "0x180"}
      - {series: 'postrider_ready{slot="one", instance="a", reason="broker"}', values: "0x180"}
      - {series: 'postrider_ready{slot="two", instance="b", reason="ready"}', values: "1x180"}
      - {series: 'postrider_ready{slot="two", instance="b", reason="standby"}', values: "0x180"}
      - {series: 'postrider_ready{slot="two", instance="c", reason="ready"}', values: "0x180"}
      - {series: 'postrider_ready{slot="two", instance="c", reason="standby"}', values: "1x180"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="one"}', values: "0.2x180"}
      - {series: 'postrider_slot_wal_status{slot="one", status="reserved"}', values: "1x180"}
      - {series: 'postrider_slot_wal_status{slot="one", status="lost"}', values: "0x180"}
      - {series: 'postrider_slot_retained_bytes{slot="one"}', values: "0+16777216x180"}
      # Without max_slot_wal_keep_size.
      - {series: 'postrider_slot_safe_bytes{slot="one"}', values: "+Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf"}
      - {series: 'postrider_events_quarantined_total{slot="one", reason="unrouted"}', values: "7x180"}
      # Off, or a standby.
      - {series: 'postrider_canary_age_seconds{slot="one"}', values: "0x180"}
      # Some come twice after each restart of a relay, and some work is tried twice.
      - {series: 'postrider_inbox_handled_total{consumer="billing", queue="q"}', values: "0+1000x180"}
      - {series: 'postrider_inbox_duplicates_total{consumer="billing", queue="q"}', values: "0+20x180"}
      - {series: 'postrider_inbox_retries_total{consumer="billing", queue="q"}', values: "0+20x180"}
      - {series: 'postrider_inbox_open_messages{consumer="billing", status="processing"}', values: "3x180"}
    promql_expr_test:
      - {expr: 'ALERTS', eval_time: 20m, exp_samples: []}
      - {expr: 'ALERTS', eval_time: 180m, exp_samples: []}

  - name: the only relay is gone
    interval: 1m
    input_series:
      - {series: 'postrider_ready{slot="s", instance="a", reason="ready"}', values: "1x10 stale"}
      - {series: 'postrider_ready{slot="s", instance="a", reason="standby"}', values: "0x10 stale"}
    alert_rule_test:
      - {alertname: PostriderAbsent, eval_time: 14m, exp_alerts: []}
      - alertname: PostriderAbsent
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s}
            exp_annotations:
              summary: "No relay runs for slot s"
              description: "A relay ran within the last day, but none is running now. Undelivered events accumulate in PostgreSQL. Start a relay."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderabsent
      - {alertname: PostriderNotProgressing, eval_time: 20m, exp_alerts: []}
      - {alertname: PostriderStandbyMissing, eval_time: 20m, exp_alerts: []}

  - name: the active relay has lost the broker, another stands by
    interval: 1m
    input_series:
      - {series: 'postrider_ready{slot="s", instance="a", reason="ready"}', values: "1x5 0x30"}
      - {series: 'postrider_ready{slot="s", instance="a", reason="broker"}', values: "0x5 1x30"}
      - {series: 'postrider_ready{slot="s", instance="b", reason="ready"}', values: "0x35"}
      - {series: 'postrider_ready{slot="s", instance="b", reason="standby"}', values: "1x35"}
    alert_rule_test:
      - {alertname: PostriderNotProgressing, eval_time: 9m, exp_alerts: []}
      - alertname: PostriderNotProgressing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s}
            exp_annotations:
              summary: "No events are delivered from slot s"
              description: "No relay of this slot is ready. Their reasons: broker standby."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridernotprogressing

  - name: the broker blocks one relay, another holds, and each has an alert of its own
    interval: 1m
    input_series:
      - {series: 'postrider_ready{slot="b", reason="ready"}', values: "1x5 0x30"}
      - {series: 'postrider_ready{slot="b", reason="blocked"}', values: "0x5 1x30"}
      - {series: 'postrider_ready{slot="h", reason="ready"}', values: "1x5 0x30"}
      - {series: 'postrider_ready{slot="h", reason="held"}', values: "0x5 1x30"}
    alert_rule_test:
      - alertname: PostriderBlocked
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, slot: b}
            exp_annotations:
              summary: "RabbitMQ blocks publishing for slot b"
              description: "The broker has blocked the connection because of a memory or disk alarm. Delivery resumes when the alarm clears."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderblocked
      - alertname: PostriderHeld
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, slot: h}
            exp_annotations:
              summary: "The relay of slot h is holding undeliverable events"
              description: "Too many events in a row were undeliverable, or quarantine.scope is halt. Fix the cause shown in the log. The hold ends with the first successful delivery."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderheld
      - {alertname: PostriderNotProgressing, eval_time: 15m, exp_alerts: []}

  - name: one stream does not advance, and another slot only has a late event
    interval: 1m
    input_series:
      - {series: 'postrider_ready{slot="s", reason="stalled"}', values: "1x10"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="s"}', values: "0x10"}
      - {series: 'postrider_ready{slot="late", reason="stalled"}', values: "1x10"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="late"}', values: "60+60x10"}
    alert_rule_test:
      - alertname: PostriderStreamStalled
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s}
            exp_annotations:
              summary: "PostgreSQL sends nothing on slot s"
              description: "The relay is connected, but the stream does not advance. Its log names the cause, usually an unavailable standby in synchronized_standby_slots or, with polling, an unfinished commit."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderstreamstalled

  - name: nothing is delivered, whatever the relay reports
    interval: 1m
    input_series:
      - {series: 'postrider_ready{slot="s", reason="stalled"}', values: "1x30"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="s"}', values: "0x5 60+60x25"}
      - {series: 'postrider_events_published_total{slot="s"}', values: "0+100x5 500x25"}
      - {series: 'postrider_oldest_spilled_seconds{slot="spills"}', values: "0x5 60+60x25"}
      - {series: 'postrider_events_published_total{slot="spills"}', values: "7x30"}
      - {series: 'postrider_scheduled_late_seconds{slot="due"}', values: "0x5 60+60x25"}
      - {series: 'postrider_events_published_total{slot="due"}', values: "7x30"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="flows"}', values: "60+60x30"}
      - {series: 'postrider_events_published_total{slot="flows"}', values: "0+1x30"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="idle"}', values: "0x30"}
      - {series: 'postrider_events_published_total{slot="idle"}', values: "7x30"}
      - {series: 'postrider_ready{slot="full", reason="ready"}', values: "0x30"}
      - {series: 'postrider_ready{slot="full", reason="saturated"}', values: "1x30"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="full"}', values: "60+60x30"}
      - {series: 'postrider_events_published_total{slot="full"}', values: "7x30"}
    promql_expr_test:
      - expr: group by (alertname, slot) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="PostriderNothingDelivered", slot="s"}', value: 1}
          - {labels: '{alertname="PostriderNothingDelivered", slot="spills"}', value: 1}
          - {labels: '{alertname="PostriderNothingDelivered", slot="due"}', value: 1}
          - {labels: '{alertname="PostriderNotProgressing", slot="full"}', value: 1}
    alert_rule_test:
      - {alertname: PostriderNothingDelivered, eval_time: 10m, exp_alerts: []}

  - name: spilled and scheduled events wait too long
    interval: 1m
    input_series:
      - {series: 'postrider_oldest_spilled_seconds{slot="s"}', values: "0+60x30"}
      - {series: 'postrider_spilled_bytes{slot="s"}', values: "0+45x30"}
      - {series: 'postrider_spill_limit_bytes{slot="s"}', values: "1000x30"}
      - {series: 'postrider_scheduled_late_seconds{slot="s"}', values: "0x10 60+60x20"}
      - {series: 'postrider_spilled_bytes{slot="off"}', values: "10x30"}
      - {series: 'postrider_spill_limit_bytes{slot="off"}', values: "0x30"}
    alert_rule_test:
      - {alertname: PostriderSpilledEventsLate, eval_time: 10m, exp_alerts: []}
      - {alertname: PostriderSpillNearlyFull, eval_time: 10m, exp_alerts: []}
      - {alertname: PostriderScheduledEventsLate, eval_time: 10m, exp_alerts: []}
      - alertname: PostriderNothingDelivered
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s}
            exp_annotations:
              summary: "Events of slot s are waiting and none is delivered"
              description: "The relay has had events to send for five minutes, and the broker has confirmed none. Run postrider status to see why."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridernothingdelivered
      - alertname: PostriderSpilledEventsLate
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s}
            exp_annotations:
              summary: "A spilled event of slot s has been waiting for 20m 0s"
              description: "A queue is full, or an aggregate has more events than the relay can send in order. Other events are still delivered."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderspilledeventslate
      - alertname: PostriderSpillNearlyFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s}
            exp_annotations:
              summary: "Spilled events of slot s use 90% of limits.spill_bytes"
              description: "At the limit, reading pauses for all aggregates. Fix what delays these events, or raise the limit."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderspillnearlyfull
      - alertname: PostriderScheduledEventsLate
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s}
            exp_annotations:
              summary: "A scheduled event of slot s is 10m 0s late"
              description: "The event is due, but the broker has not confirmed it. Run postrider status to see why."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderscheduledeventslate

  - name: a relay recovers at startup
    interval: 1m
    input_series:
      - {series: 'postrider_recoveries_total{slot="s"}', values: "1x90"}
      - {series: 'postrider_recoveries_total{slot="healthy"}', values: "0x90"}
    alert_rule_test:
      - alertname: PostriderRecovered
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s}
            exp_annotations:
              summary: "The relay of slot s recovered events from the outbox"
              description: "The slot was lost or had a gap. Events whose rows had already been deleted could not be recovered."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderrecovered
      - {alertname: PostriderRecovered, eval_time: 70m, exp_alerts: []}

  - name: one event waits while others flow
    interval: 1m
    input_series:
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="s"}', values: "0x5 0+60x30"}
    alert_rule_test:
      - {alertname: PostriderEventsLate, eval_time: 11m, exp_alerts: []}
      - alertname: PostriderEventsLate
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s}
            exp_annotations:
              summary: "An event of slot s has been waiting for 10m 0s"
              description: "The broker has not confirmed the oldest outstanding event. Run postrider tail to see why it is retried."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridereventslate

  - name: a relay works through a backlog
    interval: 30s
    input_series:
      - {series: 'postrider_lag_seconds{slot="s"}', values: "0x9 90x3 0 90x10 0x20"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="s"}', values: "0x9 4x3 0 4x10 0x20"}
      # The broker does not confirm an event that was read at once, such as a replayed one.
      - {series: 'postrider_lag_seconds{slot="stuck"}', values: "0+30x45"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="stuck"}', values: "0+30x45"}
      - {series: 'postrider_lag_seconds{slot="stuck since before a restart"}', values: "200+30x45"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="stuck since before a restart"}', values: "0+30x45"}
      # A relay catches up quickly after a restart.
      - {series: 'postrider_lag_seconds{slot="restarted"}', values: "0x15 900 400 0x28"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="restarted"}', values: "0x15 1 1 0x28"}
      # The lag grows while PostgreSQL is unreachable, for which there is another alert.
      - {series: 'postrider_lag_seconds{slot="unreachable"}', values: "0+30x45"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="unreachable"}', values: "0x45"}
      - {series: 'postrider_ready{slot="unreachable", reason="postgres"}', values: "1x45"}
      # Timers and retries from the quarantine count in neither gauge, as if the database were idle.
      - {series: 'postrider_lag_seconds{slot="idle"}', values: "0x45"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="idle"}', values: "0x45"}
    alert_rule_test:
      - {alertname: PostriderRelayBehind, eval_time: 7m, exp_alerts: []}
      - alertname: PostriderRelayBehind
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s}
            exp_annotations:
              summary: "The relay of slot s is 1m 26s behind the commits"
              description: "The relay has a backlog or the server sends slowly, so consumers receive every event late. Check whether postrider_lag_seconds is falling."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderrelaybehind
      - {alertname: PostriderRelayBehind, eval_time: 15m, exp_alerts: []}

  - name: a slot keeps more and more, until Postgres would end it
    interval: 1m
    input_series:
      - {series: 'postrider_slot_retained_bytes{slot="s", instance="a"}', values: "0+1073741824x30"}
      - {series: 'postrider_slot_safe_bytes{slot="s", instance="a"}', values: "21474836480-1073741824x30"}
      - {series: 'postrider_slot_wal_status{slot="s", status="reserved"}', values: "1x10 0x20"}
      - {series: 'postrider_slot_wal_status{slot="s", status="extended"}', values: "0x10 1x10 0x10"}
      - {series: 'postrider_slot_wal_status{slot="s", status="unreserved"}', values: "0x21 1x9"}
      # A standby has none of these figures.
      - {series: 'postrider_slot_retained_bytes{slot="s", instance="b"}', values: "0x30"}
      - {series: 'postrider_slot_safe_bytes{slot="s", instance="b"}', values: "+Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf +Inf"}
    alert_rule_test:
      - {alertname: PostriderSlotRetainsWal, eval_time: 10m, exp_alerts: []}
      - alertname: PostriderSlotRetainsWal
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s}
            exp_annotations:
              summary: "Postgres keeps 16GiB of WAL for slot s"
              description: "The disk will fill up if this continues. Run postrider doctor to find out what holds the slot back."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderslotretainswal
      - {alertname: PostriderSlotNotReserved, eval_time: 10m, exp_alerts: []}
      - alertname: PostriderSlotNotReserved
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s, status: extended}
            exp_annotations:
              summary: "The WAL of slot s is extended"
              description: "The slot keeps more than max_wal_size."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderslotnotreserved
      - alertname: PostriderSlotNotReserved
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s, status: unreserved}
            exp_annotations:
              summary: "The WAL of slot s is unreserved"
              description: "The slot keeps more than max_slot_wal_keep_size allows: the next checkpoint may invalidate it."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderslotnotreserved
      - {alertname: PostriderSlotNearlyLost, eval_time: 15m, exp_alerts: []}
      - alertname: PostriderSlotNearlyLost
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s}
            exp_annotations:
              summary: "Slot s is about to be invalidated"
              description: "Only 10% of max_slot_wal_keep_size is left. Restore delivery or raise the limit."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderslotnearlylost

  - name: one event is quarantined, and its followers say nothing new
    interval: 1m
    input_series:
      - {series: 'postrider_events_quarantined_total{slot="s", reason="unrouted"}', values: "0x5 1x30"}
      - {series: 'postrider_events_quarantined_total{slot="s", reason="follower"}', values: "0x5 0+9x30"}
    alert_rule_test:
      - {alertname: PostriderQuarantineGrows, eval_time: 5m, exp_alerts: []}
      - alertname: PostriderQuarantineGrows
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s, reason: unrouted}
            exp_annotations:
              summary: "Events of slot s are being quarantined: unrouted"
              description: "These events could not be delivered, and later events of their aggregates wait behind them. Fix the cause, then run postrider quarantine retry."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderquarantinegrows
      - {alertname: PostriderQuarantineGrows, eval_time: 30m, exp_alerts: []}

  - name: a standby that was there for an hour is gone; the only relay of another slot stood by for a minute as it began
    interval: 1m
    input_series:
      - {series: 'postrider_ready{slot="two", instance="a", reason="standby"}', values: "0x90"}
      - {series: 'postrider_ready{slot="two", instance="b", reason="standby"}', values: "1x60 stale"}
      - {series: 'postrider_ready{slot="one", instance="c", reason="standby"}', values: "1 0x90"}
    alert_rule_test:
      - {alertname: PostriderStandbyMissing, eval_time: 60m, exp_alerts: []}
      - alertname: PostriderStandbyMissing
        eval_time: 75m
        exp_alerts:
          - exp_labels: {severity: warning, slot: two}
            exp_annotations:
              summary: "No standby relay for slot two"
              description: "A standby ran for most of the last day. If the active relay fails now, nothing takes over."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderstandbymissing

  - name: the canary does not come back
    interval: 1m
    input_series:
      - {series: 'postrider_canary_age_seconds{slot="s"}', values: "5x5 5+60x30"}
    alert_rule_test:
      - {alertname: PostriderCanarySilent, eval_time: 8m, exp_alerts: []}
      - alertname: PostriderCanarySilent
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s}
            exp_annotations:
              summary: "No test event of slot s has arrived for 4m 5s"
              description: "The canary's test events no longer reach its queue, so the path from PostgreSQL to consumers is interrupted. Run postrider doctor."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridercanarysilent

  - name: two processes of a consumer receive everything twice, and fail at every other message
    interval: 1m
    input_series:
      - {series: 'postrider_inbox_handled_total{consumer="billing", queue="q", instance="a"}', values: "0+10x30"}
      - {series: 'postrider_inbox_handled_total{consumer="billing", queue="q", instance="b"}', values: "0+10x30"}
      - {series: 'postrider_inbox_duplicates_total{consumer="billing", queue="q", instance="a"}', values: "0+20x30"}
      - {series: 'postrider_inbox_retries_total{consumer="billing", queue="q", instance="b"}', values: "0+10x30"}
      - {series: 'postrider_inbox_open_messages{consumer="billing", status="failed"}', values: "0x5 2x30"}
    alert_rule_test:
      - alertname: PostriderInboxDuplicates
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing, queue: q}
            exp_annotations:
              summary: "billing receives many messages twice"
              description: "300 duplicates in 15 minutes, more than a tenth of what it handled. None is handled twice, but something keeps resending or redelivering them."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxduplicates
      - alertname: PostriderInboxRetries
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing, queue: q}
            exp_annotations:
              summary: "billing retries many messages"
              description: "150 attempts failed in 15 minutes, more than a tenth of what it handled."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxretries
      - {alertname: PostriderInboxFailed, eval_time: 15m, exp_alerts: []}
      - alertname: PostriderInboxFailed
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing}
            exp_annotations:
              summary: "billing has 2 messages that it could not handle"
              description: "Their last attempt failed. They are retried if they are still queued. Use postrider parked to inspect the others."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxfailed

  - name: deferred messages stop, fill either limit, or are not retried
    interval: 1m
    input_series:
      - {series: 'postrider_inbox_deferred_messages{consumer="busy"}', values: "490x30"}
      - {series: 'postrider_inbox_deferred_bytes{consumer="busy"}', values: "490x30"}
      - {series: 'postrider_inbox_deferred_stopped_messages{consumer="busy"}', values: "0x30"}
      - {series: 'postrider_inbox_deferred_overdue_seconds{consumer="busy"}', values: "30x30"}
      - {series: 'postrider_inbox_deferred_limit_messages{consumer="busy"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_limit_bytes{consumer="busy"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_messages{consumer="many"}', values: "600x30"}
      - {series: 'postrider_inbox_deferred_bytes{consumer="many"}', values: "100x30"}
      - {series: 'postrider_inbox_deferred_stopped_messages{consumer="many"}', values: "2x30"}
      - {series: 'postrider_inbox_deferred_overdue_seconds{consumer="many"}', values: "0x30"}
      - {series: 'postrider_inbox_deferred_limit_messages{consumer="many"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_limit_bytes{consumer="many"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_messages{consumer="large"}', values: "100x30"}
      - {series: 'postrider_inbox_deferred_bytes{consumer="large"}', values: "750x30"}
      - {series: 'postrider_inbox_deferred_stopped_messages{consumer="large"}', values: "0x30"}
      - {series: 'postrider_inbox_deferred_overdue_seconds{consumer="large"}', values: "0+60x30"}
      - {series: 'postrider_inbox_deferred_limit_messages{consumer="large"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_limit_bytes{consumer="large"}', values: "1000x30"}
    alert_rule_test:
      - {alertname: PostriderInboxOverdue, eval_time: 10m, exp_alerts: []}
      - alertname: PostriderInboxStopped
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: many}
            exp_annotations:
              summary: "many has stopped 2 messages"
              description: "They are not retried, and later messages of their aggregates wait behind them. Run postrider inbox list --consumer many."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxstopped
      - alertname: PostriderInboxNearlyFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: many}
            exp_annotations:
              summary: "many has used 60% of its limit for deferred messages"
              description: "At the limit it stops consuming, for all aggregates. Run postrider inbox list --consumer many to see why messages fail."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxnearlyfull
          - exp_labels: {severity: warning, consumer: large}
            exp_annotations:
              summary: "large has used 75% of its limit for deferred messages"
              description: "At the limit it stops consuming, for all aggregates. Run postrider inbox list --consumer large to see why messages fail."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxnearlyfull
      - alertname: PostriderInboxOverdue
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: large}
            exp_annotations:
              summary: "A deferred message of large has waited for 20m 0s"
              description: "Its retries fail or hang, it is stopped, or no process runs the retries of its queue. Run postrider inbox list --consumer large."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxoverdue

  - name: a message keeps failing on schedule, and a first attempt hangs
    interval: 1m
    input_series:
      - {series: 'postrider_inbox_deferred_oldest_seconds{consumer="failing"}', values: "0+60x30"}
      - {series: 'postrider_inbox_deferred_overdue_seconds{consumer="failing"}', values: "0x30"}
      - {series: 'postrider_inbox_deferred_oldest_seconds{consumer="busy"}', values: "120x30"}
      - {series: 'postrider_inbox_longest_attempt_seconds{instance="hanging"}', values: "0+60x30"}
      - {series: 'postrider_inbox_longest_attempt_seconds{instance="slow"}', values: "120x30"}
    alert_rule_test:
      - {alertname: PostriderInboxOverdue, eval_time: 14m, exp_alerts: []}
      - alertname: PostriderInboxOverdue
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: failing}
            exp_annotations:
              summary: "A deferred message of failing has waited for 16m 0s"
              description: "Its retries fail or hang, it is stopped, or no process runs the retries of its queue. Run postrider inbox list --consumer failing."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxoverdue
      - {alertname: PostriderInboxHandlerHangs, eval_time: 14m, exp_alerts: []}
      - alertname: PostriderInboxHandlerHangs
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, instance: hanging}
            exp_annotations:
              summary: "A handler has been running for 16m 0s in the database of hanging"
              description: "Its message and the later ones of that aggregate wait until it returns. Restart the process, and give the handler's calls a timeout."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxhandlerhangs

  - name: relays watch the inboxes, beside each other and beside an exporter
    interval: 1m
    input_series:
      # Two relays describe billing. An exporter still reads the inbox of mail.
      - {series: 'postrider_inbox_deferred_stopped_messages{job="a", slot="a", consumer="billing", inbox="billing"}', values: "2x30"}
      - {series: 'postrider_inbox_deferred_stopped_messages{job="b", slot="b", consumer="billing", inbox="billing"}', values: "2x30"}
      - {series: 'postrider_inbox_deferred_stopped_messages{job="a", slot="a", consumer="mail", inbox="mail"}', values: "2x30"}
      - {series: 'postrider_inbox_deferred_stopped_messages{job="exporter", consumer="mail"}', values: "2x30"}
      - {series: 'postrider_inbox_deferred_messages{job="a", slot="a", consumer="billing", inbox="billing"}', values: "600x30"}
      - {series: 'postrider_inbox_deferred_messages{job="b", slot="b", consumer="billing", inbox="billing"}', values: "600x30"}
      - {series: 'postrider_inbox_deferred_messages{job="a", slot="a", consumer="mail", inbox="mail"}', values: "600x30"}
      - {series: 'postrider_inbox_deferred_messages{job="exporter", consumer="mail"}', values: "600x30"}
      - {series: 'postrider_inbox_deferred_limit_messages{job="a", slot="a", consumer="billing", inbox="billing"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_limit_messages{job="b", slot="b", consumer="billing", inbox="billing"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_limit_messages{job="a", slot="a", consumer="mail", inbox="mail"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_limit_messages{job="exporter", consumer="mail"}', values: "1000x30"}
      - {series: 'postrider_inbox_deferred_oldest_seconds{job="a", slot="a", consumer="billing", inbox="billing"}', values: "0+60x30"}
      - {series: 'postrider_inbox_deferred_oldest_seconds{job="b", slot="b", consumer="billing", inbox="billing"}', values: "0+60x30"}
      - {series: 'postrider_inbox_deferred_oldest_seconds{job="a", slot="a", consumer="mail", inbox="mail"}', values: "0+60x30"}
      - {series: 'postrider_inbox_deferred_oldest_seconds{job="exporter", consumer="mail"}', values: "0+60x30"}
      - {series: 'postrider_inbox_longest_attempt_seconds{job="a", slot="a", consumer="billing", inbox="billing"}', values: "0+60x30"}
      - {series: 'postrider_inbox_longest_attempt_seconds{job="b", slot="b", consumer="billing", inbox="billing"}', values: "0+60x30"}
      - {series: 'postrider_inbox_longest_attempt_seconds{job="a", slot="a", consumer="mail", inbox="mail"}', values: "0+60x30"}
      - {series: 'postrider_inbox_longest_attempt_seconds{job="exporter", inbox="mail"}', values: "0+60x30"}
      - {series: 'postrider_inbox_open_messages{job="a", slot="a", consumer="billing", inbox="billing", status="failed"}', values: "3x30"}
      - {series: 'postrider_inbox_open_messages{job="b", slot="b", consumer="billing", inbox="billing", status="failed"}', values: "3x30"}
      - {series: 'postrider_inbox_open_messages{job="a", slot="a", consumer="mail", inbox="mail", status="failed"}', values: "3x30"}
      - {series: 'postrider_inbox_open_messages{job="exporter", consumer="mail", status="failed"}', values: "3x30"}
      # This relay has become a standby.
      - {series: 'postrider_inbox_deferred_stopped_messages{job="c", slot="c", consumer="audit", inbox="audit"}', values: "1x18 stale"}
      - {series: 'postrider_consumer_inbox_readable{job="a", slot="a", consumer="down"}', values: "1x10 0x20"}
      - {series: 'postrider_consumer_inbox_readable{job="b", slot="b", consumer="down"}', values: "1x10 0x20"}
      - {series: 'postrider_consumer_inbox_readable{job="a", slot="a", consumer="restarted"}', values: "1x17 0x2 1x10"}
    alert_rule_test:
      - alertname: PostriderInboxStopped
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing, inbox: billing}
            exp_annotations:
              summary: "billing has stopped 2 messages"
              description: "They are not retried, and later messages of their aggregates wait behind them. Run postrider inbox list --consumer billing."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxstopped
          - exp_labels: {severity: warning, job: exporter, consumer: mail}
            exp_annotations:
              summary: "mail has stopped 2 messages"
              description: "They are not retried, and later messages of their aggregates wait behind them. Run postrider inbox list --consumer mail."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxstopped
      - alertname: PostriderInboxNearlyFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing, inbox: billing}
            exp_annotations:
              summary: "billing has used 60% of its limit for deferred messages"
              description: "At the limit it stops consuming, for all aggregates. Run postrider inbox list --consumer billing to see why messages fail."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxnearlyfull
          - exp_labels: {severity: warning, job: exporter, consumer: mail}
            exp_annotations:
              summary: "mail has used 60% of its limit for deferred messages"
              description: "At the limit it stops consuming, for all aggregates. Run postrider inbox list --consumer mail to see why messages fail."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxnearlyfull
      - alertname: PostriderInboxOverdue
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing, inbox: billing}
            exp_annotations:
              summary: "A deferred message of billing has waited for 20m 0s"
              description: "Its retries fail or hang, it is stopped, or no process runs the retries of its queue. Run postrider inbox list --consumer billing."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxoverdue
          - exp_labels: {severity: warning, job: exporter, consumer: mail}
            exp_annotations:
              summary: "A deferred message of mail has waited for 20m 0s"
              description: "Its retries fail or hang, it is stopped, or no process runs the retries of its queue. Run postrider inbox list --consumer mail."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxoverdue
      - alertname: PostriderInboxFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: billing, inbox: billing}
            exp_annotations:
              summary: "billing has 3 messages that it could not handle"
              description: "Their last attempt failed. They are retried if they are still queued. Use postrider parked to inspect the others."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxfailed
          - exp_labels: {severity: warning, job: exporter, consumer: mail}
            exp_annotations:
              summary: "mail has 3 messages that it could not handle"
              description: "Their last attempt failed. They are retried if they are still queued. Use postrider parked to inspect the others."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxfailed
      - alertname: PostriderInboxHandlerHangs
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, inbox: billing}
            exp_annotations:
              summary: "A handler has been running for 20m 0s in the database billing"
              description: "Its message and the later ones of that aggregate wait until it returns. Restart the process, and give the handler's calls a timeout."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxhandlerhangs
          - exp_labels: {severity: warning, job: exporter, inbox: mail}
            exp_annotations:
              summary: "A handler has been running for 20m 0s in the database mail"
              description: "Its message and the later ones of that aggregate wait until it returns. Restart the process, and give the handler's calls a timeout."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxhandlerhangs
      - alertname: PostriderInboxUnreadable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, consumer: down}
            exp_annotations:
              summary: "The relay cannot read the inbox of down"
              description: "The consumer may be down, its other inbox alerts are silent, and pruning keeps all rows. The relay's status page or log has the error."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderinboxunreadable

  - name: messages wait in a queue that is unread or read too slowly
    interval: 1m
    input_series:
      - {series: 'rabbitmq_detailed_queue_messages{job="postrider-queues", vhost="v", queue="unread"}', values: "1x30"}
      - {series: 'rabbitmq_detailed_queue_messages{job="postrider-queues", vhost="v", queue="slow"}', values: "1000x30"}
      - {series: 'rabbitmq_detailed_channel_messages_acked_total{job="postrider-queues", channel="1", vhost="v", queue="slow"}', values: "0+50x30"}
      - {series: 'rabbitmq_detailed_queue_messages{job="postrider-queues", vhost="v", queue="fast"}', values: "1000x30"}
      - {series: 'rabbitmq_detailed_channel_messages_acked_total{job="postrider-queues", channel="1", vhost="v", queue="fast"}', values: "0+100x30"}
      - {series: 'rabbitmq_detailed_queue_messages{job="postrider-queues", vhost="v", queue="purged"}', values: "1000x5 0x2 1x20"}
      - {series: 'rabbitmq_detailed_queue_messages{job="postrider-queues", vhost="v", queue="fast.parked"}', values: "1x30"}
      - {series: 'rabbitmq_detailed_queue_messages{job="other", vhost="v", queue="unrelated"}', values: "1x30"}
    alert_rule_test:
      - {alertname: PostriderQueueBehind, eval_time: 14m, exp_alerts: []}
      - alertname: PostriderQueueBehind
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: postrider-queues, vhost: v, queue: unread}
            exp_annotations:
              summary: "A message has waited in the queue unread for 15 minutes"
              description: "The queue's consumer is not running, is not ready or is too slow."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderqueuebehind
          - exp_labels: {severity: warning, job: postrider-queues, vhost: v, queue: slow}
            exp_annotations:
              summary: "A message has waited in the queue slow for 15 minutes"
              description: "The queue's consumer is not running, is not ready or is too slow."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderqueuebehind

  - name: a gap is recorded and then recovered
    interval: 1m
    input_series:
      - {series: 'postrider_gaps{slot="s"}', values: "0x5 1x5 0x5"}
    alert_rule_test:
      - {alertname: PostriderGap, eval_time: 4m, exp_alerts: []}
      - alertname: PostriderGap
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s}
            exp_annotations:
              summary: "Slot s has a gap"
              description: "Some events may not have been sent. Run postrider recover before their rows are deleted."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridergap
      - {alertname: PostriderGap, eval_time: 15m, exp_alerts: []}

  - name: a rollback leaves a table unread until it is deployed again
    interval: 1m
    input_series:
      - {series: 'postrider_table_unread{slot="s"}', values: "0x20"}
      - {series: 'postrider_table_unread{slot="s", table="acme.outbox"}', values: "1x10 0x10"}
    alert_rule_test:
      - {alertname: PostriderTableNotRead, eval_time: 4m, exp_alerts: []}
      - alertname: PostriderTableNotRead
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s, table: acme.outbox}
            exp_annotations:
              summary: "Slot s does not read acme.outbox"
              description: "The table's events are not sent. Deploy a relay that lists it, or run postrider init without it to complete its removal."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridertablenotread
      - {alertname: PostriderTableNotRead, eval_time: 15m, exp_alerts: []}

  - name: rows are left out before the first scrape, or later
    interval: 1m
    input_series:
      - {series: 'postrider_left_out_rows_total{slot="early"}', values: "2x50"}
      - {series: 'postrider_left_out_rows_total{slot="late"}', values: "0x25 3x25"}
    alert_rule_test:
      - alertname: PostriderRowsLeftOut
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, slot: early}
            exp_annotations:
              summary: "The relay of slot early has left outbox rows out"
              description: "The relay will neither send nor mark these rows, and consumers may lack their present content. Run postrider status, and see the relay's log for the cause."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderrowsleftout
      - {alertname: PostriderRowsLeftOut, eval_time: 20m, exp_alerts: []}
      - alertname: PostriderRowsLeftOut
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, slot: late}
            exp_annotations:
              summary: "The relay of slot late has left outbox rows out"
              description: "The relay will neither send nor mark these rows, and consumers may lack their present content. Run postrider status, and see the relay's log for the cause."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderrowsleftout
      - {alertname: PostriderRowsLeftOut, eval_time: 46m, exp_alerts: []}

  - name: pruning fails or a consumer holds it back for a while
    interval: 1m
    input_series:
      - {series: 'postrider_consumers_holding_pruning{slot="held"}', values: "1x10 0x10"}
      - {series: 'postrider_pruning_stopped{slot="held"}', values: "0x5 1x4 0x10"}
      - {series: 'postrider_consumers_holding_pruning{slot="failed"}', values: "0x20"}
      - {series: 'postrider_pruning_stopped{slot="failed"}', values: "1x10 0x10"}
      - {series: 'postrider_consumers_holding_pruning{slot="free"}', values: "0x20"}
      - {series: 'postrider_pruning_stopped{slot="free"}', values: "0x20"}
    alert_rule_test:
      - alertname: PostriderPruningHeldBack
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, slot: held}
            exp_annotations:
              summary: "Pruning has stopped for slot held"
              description: "The last attempt to prune failed or was held back, so the outbox or an inbox grows. Run postrider prune with --dry-run, and see the relay's log."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderpruningheldback
          - exp_labels: {severity: warning, slot: failed}
            exp_annotations:
              summary: "Pruning has stopped for slot failed"
              description: "The last attempt to prune failed or was held back, so the outbox or an inbox grows. Run postrider prune with --dry-run, and see the relay's log."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderpruningheldback
      - {alertname: PostriderPruningHeldBack, eval_time: 15m, exp_alerts: []}

  - name: a healthy deployment hides no other with the same job and slot name
    interval: 1m
    input_series:
      - {series: 'postrider_info{slot="s", instance="a", database="healthy"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="a", reason="ready"}', values: "1x30"}
      - {series: 'postrider_info{slot="s", instance="b", database="healthy"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="b", reason="standby"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="b", reason="ready"}', values: "0x30"}
      - {series: 'postrider_info{slot="s", instance="c", database="dead"}', values: "1x10 stale"}
      - {series: 'postrider_ready{slot="s", instance="c", reason="ready"}', values: "1x10 stale"}
      - {series: 'postrider_info{slot="s", instance="d", database="offline"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="d", reason="broker"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="d", reason="ready"}', values: "0x30"}
      - {series: 'postrider_info{slot="s", instance="e", database="blocked"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="e", reason="blocked"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="e", reason="ready"}', values: "0x30"}
      - {series: 'postrider_info{slot="s", instance="f", database="stalled"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="f", reason="stalled"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="f", reason="ready"}', values: "0x30"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="s", instance="a"}', values: "1x30"}
      - {series: 'postrider_info{slot="s", instance="g", database="alone"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="g", reason="ready"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="g", reason="standby"}', values: "0x30"}
      - {series: 'postrider_info{slot="s", instance="h", database="alone"}', values: "1x13 stale"}
      - {series: 'postrider_ready{slot="s", instance="h", reason="standby"}', values: "1x13 stale"}
    promql_expr_test:
      - expr: group without (alertstate, severity, slot, status, reason) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="PostriderAbsent", database="dead"}', value: 1}
          - {labels: '{alertname="PostriderNotProgressing", database="offline"}', value: 1}
          - {labels: '{alertname="PostriderBlocked", database="blocked"}', value: 1}
          - {labels: '{alertname="PostriderStreamStalled", database="stalled"}', value: 1}
          - {labels: '{alertname="PostriderStandbyMissing", database="alone"}', value: 1}
    alert_rule_test:
      - alertname: PostriderNotProgressing
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, slot: s, database: offline}
            exp_annotations:
              summary: "No events are delivered from slot s in offline"
              description: "No relay of this slot is ready. Their reasons: broker."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postridernotprogressing

  - name: target labels separate deployments with the same database address
    interval: 1m
    input_series:
      - {series: 'postrider_info{slot="s", instance="a", database="db"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="a", reason="ready"}', values: "1x30"}
      - {series: 'postrider_info{slot="s", cluster="other", instance="a", database="db"}', values: "1x10 stale"}
      - {series: 'postrider_ready{slot="s", cluster="other", instance="a", reason="ready"}', values: "1x10 stale"}
      - {series: 'postrider_info{slot="s", namespace="other", instance="a", database="db"}', values: "1x10 stale"}
      - {series: 'postrider_ready{slot="s", namespace="other", instance="a", reason="ready"}', values: "1x10 stale"}
      - {series: 'postrider_info{slot="s", job="other", instance="a", database="db"}', values: "1x10 stale"}
      - {series: 'postrider_ready{slot="s", job="other", instance="a", reason="ready"}', values: "1x10 stale"}
    promql_expr_test:
      - expr: group without (alertstate, severity, slot, status, reason) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="PostriderAbsent", database="db", cluster="other"}', value: 1}
          - {labels: '{alertname="PostriderAbsent", database="db", namespace="other"}', value: 1}
          - {labels: '{alertname="PostriderAbsent", database="db", job="other"}', value: 1}

  - name: threshold alerts name the database, even after the relay that counted has stopped
    interval: 1m
    input_series:
      - {series: 'postrider_info{slot="s", instance="a", database="healthy"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="a", reason="ready"}', values: "1x30"}
      - {series: 'postrider_info{slot="s", instance="b", database="db"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="b", reason="ready"}', values: "1x30"}
      - {series: 'postrider_gaps{slot="s", instance="b"}', values: "1x30"}
      - {series: 'postrider_oldest_unconfirmed_seconds{slot="s", instance="b"}', values: "400x30"}
      - {series: 'postrider_canary_age_seconds{slot="s", instance="b"}', values: "400x30"}
      - {series: 'postrider_slot_retained_bytes{slot="s", instance="b"}', values: "20000000000x30"}
      - {series: 'postrider_slot_safe_bytes{slot="s", instance="b"}', values: "1x30"}
      - {series: 'postrider_slot_wal_status{slot="s", instance="b", status="extended"}', values: "1x30"}
      - {series: 'postrider_recoveries_total{slot="s", instance="b"}', values: "0x20 1x10"}
      - {series: 'postrider_info{slot="s", instance="c", database="db"}', values: "1x20 stale"}
      - {series: 'postrider_events_quarantined_total{slot="s", instance="c", reason="unrouted"}', values: "0x18 1 1 stale"}
    promql_expr_test:
      - expr: group without (alertstate, severity, slot, status, reason) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="PostriderGap", database="db"}', value: 1}
          - {labels: '{alertname="PostriderNothingDelivered", database="db"}', value: 1}
          - {labels: '{alertname="PostriderEventsLate", database="db"}', value: 1}
          - {labels: '{alertname="PostriderCanarySilent", database="db"}', value: 1}
          - {labels: '{alertname="PostriderSlotRetainsWal", database="db"}', value: 1}
          - {labels: '{alertname="PostriderSlotNearlyLost", database="db"}', value: 1}
          - {labels: '{alertname="PostriderSlotNotReserved", database="db"}', value: 1}
          - {labels: '{alertname="PostriderRecovered", database="db"}', value: 1}
          - {labels: '{alertname="PostriderQuarantineGrows", database="db"}', value: 1}

  - name: an upgrade that replaces the pod, and a changed postgres.url, raise nothing
    interval: 1m
    input_series:
      - {series: 'postrider_ready{slot="s", instance="old", reason="ready"}', values: "1x5 stale"}
      - {series: 'postrider_ready{slot="s", instance="new", reason="ready"}', values: "_x6 1x24"}
      - {series: 'postrider_info{slot="s", instance="new", database="before"}', values: "_x6 1x4 stale"}
      - {series: 'postrider_info{slot="s", instance="new", database="after"}', values: "_x10 1x20"}
    promql_expr_test:
      - expr: group without (alertstate, severity, slot, status, reason) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []

  - name: two deployments cannot be told apart
    interval: 1m
    input_series:
      - {series: 'postrider_info{slot="s", instance="a", database="localhost/shop"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="a", reason="ready"}', values: "1x30"}
      - {series: 'postrider_info{slot="s", instance="b", database="localhost/shop"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="b", reason="ready"}', values: "1x30"}
    alert_rule_test:
      - alertname: PostriderDeploymentAmbiguous
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s, database: localhost/shop}
            exp_annotations:
              summary: "2 deployments report as slot s in localhost/shop"
              description: "More than one relay with these labels is active, so one can hide the failure of another. Give their scrape targets different database labels."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderdeploymentambiguous

  - name: one polling relay falls behind, and neither raises a slot alert
    interval: 1m
    input_series:
      - {series: 'postrider_info{slot="s", instance="a", database="healthy"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="a", reason="ready"}', values: "1x30"}
      - {series: 'postrider_oldest_pending_seconds{slot="s", instance="a"}', values: "0.1x30"}
      - {series: 'postrider_info{slot="s", instance="b", database="db"}', values: "1x30"}
      - {series: 'postrider_ready{slot="s", instance="b", reason="ready"}', values: "1x30"}
      - {series: 'postrider_oldest_pending_seconds{slot="s", instance="b"}', values: "0+60x30"}
      - {series: 'postrider_slot_retained_bytes{slot="s", instance="b"}', values: "0x30"}
      - {series: 'postrider_slot_safe_bytes{slot="s", instance="b"}', values: "_x20 +Inf +Inf +Inf +Inf +Inf +Inf"}
      - {series: 'postrider_slot_wal_status{slot="s", instance="b", status="lost"}', values: "0x30"}
    promql_expr_test:
      - expr: group without (alertstate, severity, slot, status, reason) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="PostriderPollingBehind", database="db"}', value: 1}
    alert_rule_test:
      - alertname: PostriderPollingBehind
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, slot: s, database: db}
            exp_annotations:
              summary: "Polling for slot s in db is 25m 0s behind"
              description: "Events accumulate in postrider.captured. Run postrider status to see what the relay is waiting for."
              runbook_url: file:///usr/share/doc/postrider/docs/runbook.md#postriderpollingbehind
