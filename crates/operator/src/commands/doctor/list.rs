//! The catalogue of `doctor` findings, and the source of the table in `docs/doctor.md`.
//!
//! Numbers and keys appear in the `--json` output and must never be reused.

use postrider_postgres::{FindingCode, Reason};

/// Defines [`Code`] from entries of the form `NUMBER Variant "key" "level" [CAUSE] "meaning" "fix"`.
///
/// `CAUSE` is a pattern for the results of the PostgreSQL checks that are reported under this code. The fix gives each
/// alternative its own sentence, and `tests/real/doctor/documented_fixes.rs` compares those with the printed steps.
macro_rules! findings {
    ($($number:literal $code:ident $key:literal $level:literal $([$cause:pat])? $meaning:literal $fix:literal)*) => {
        /// The kind of problem that a check found.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum Code {
            $($code = $number),*
        }

        impl Code {
            /// Returns the symbolic name used in the JSON output.
            pub(super) fn key(self) -> &'static str {
                match self {
                    $(Self::$code => $key),*
                }
            }
        }

        impl From<FindingCode> for Code {
            fn from(cause: FindingCode) -> Self {
                match cause {
                    $($($cause => Self::$code,)?)*
                }
            }
        }

        /// The level, meaning and fix of each code.
        const ROWS: &[(Code, &str, &str, &str)] = &[$((Code::$code, $level, $meaning, $fix)),*];
    };
}

impl Code {
    /// Formats the code as, for example, `PR-012`.
    pub(super) fn number(self) -> String {
        format!("PR-{:03}", self as u16)
    }
}

findings! {
1 Configuration "configuration" "error"
    "`postgres.url` or `rabbitmq.url` is missing or invalid, `http.token_file` cannot be read, or RabbitMQ refuses `message.reply_to`."
    "Correct the setting that the message names."
2 PostgresUnreachable "postgres_unreachable" "error"
    "PostgreSQL is unreachable, starting up, out of connections, or a standby. As a warning: only one address of its name is down."
    "Start the server, or correct the host in `postgres.url`."
3 Pooler "pooler" "error" [FindingCode::Stop(Reason::Pooler)]
    "The URL points to a pooler such as PgBouncer or Pgpool-II, which cannot stream a slot."
    "Connect directly, or use [polling](polling.md)."
4 Password "postgres_password" "error" [FindingCode::Stop(Reason::Password)]
    "The server rejected the password."
    "Find the cause in the server's log, and correct the configured password or the role."
5 Login "postgres_login" "error" [FindingCode::Stop(Reason::Login)]
    "The role does not exist, lacks `LOGIN`, or is rejected by `pg_hba.conf`. Or a connection limit is \
     too low, which is a warning if only spare connections are refused."
    "`create role`, `alter role`, or a line in `pg_hba.conf`"
6 NoDatabase "database_missing" "error" [FindingCode::Stop(Reason::NoDatabase)]
    "The database does not exist."
    "`create database`, `postrider init`"
7 ServerCertificate "certificate_ends" "warning"
    "A certificate in the server's chain has expired, or has less than 30 days and less than a quarter of \
     its validity left."
    "Install a new certificate, and run the printed reload command."
8 ClientCertificate "client_certificate_ends" "warning"
    "The same applies to the relay's client certificate."
    "Replace the file named in the URL."
9 Clock "clock" "warning" [FindingCode::Clock]
    "A server's clock differs from this machine's by 5 seconds or more."
    "Synchronise the clocks with NTP."
10 ConnectRight "connect_right" "error" [FindingCode::Stop(Reason::Rights)]
    "The role may not connect to the database, or may not set the `options` in `postgres.url`."
    "`grant connect on database`, `grant set on parameter`"
11 ReplicationRight "replication_right" "error" [FindingCode::Replication]
    "The login role lacks the `REPLICATION` attribute, which is not inherited, or cannot replicate for another reason."
    "`alter role … replication`; on Amazon RDS `grant rds_replication`"
12 MissingRight "rights" "error" [FindingCode::MissingRight]
    "The role lacks a required privilege in the schema `postrider`, or row-level security hides rows there."
    "The printed `grant` or `alter table`"
13 UsefulRight "rights_to_delete" "warning" [FindingCode::UsefulRight]
    "The role lacks a privilege that is needed only to delete old rows or to create slots."
    "The printed `grant`"
14 WalLevel "wal_level" "error" [FindingCode::Stop(Reason::WalLevel)]
    "`wal_level` is not `logical`. On PostgreSQL 19, `replica` is enough."
    "`alter system set wal_level` or the cloud provider's parameter, and a restart. If there is no slot, also \
     `postrider init`."
15 NoSchema "schema_missing" "error" [FindingCode::Stop(Reason::NoSchema)]
    "The schema `postrider`, or a table or column in it, is missing, the schema is older than that of 0.11.0, or a sequence is damaged. As a warning: its objects or their privileges were changed."
    "`postrider init`"
16 NoTable "outbox_missing" "error" [FindingCode::Stop(Reason::NoTable)]
    "An outbox table does not exist."
    "`create table`, `alter publication … add table`. With polling, `postrider recover`."
17 MissingColumn "column_missing" "error" [FindingCode::Stop(Reason::MissingColumn)]
    "A required column is missing, or is generated and therefore not replicated."
    "`alter table`, or correct the column name in `[outbox]`"
18 TableNotLogged "outbox_unlogged" "error" [FindingCode::Stop(Reason::TableNotLogged)]
    "An outbox table is unlogged or temporary, so its rows are not in the WAL."
    "`alter table … set logged`"
19 NoReplicaIdentity "replica_identity" "warning" [FindingCode::NoReplicaIdentity]
    "A publication includes updates or deletes of an outbox table without a primary key, so PostgreSQL \
     rejects those statements."
    "Add a primary key, or `alter table … replica identity full`"
20 FullReplicaIdentity "replica_identity_full" "note" [FindingCode::FullReplicaIdentity]
    "An unnecessary `REPLICA IDENTITY FULL` writes every deleted outbox row to the WAL."
    "`alter table … replica identity default`"
21 NoPublication "publication_missing" "error" [FindingCode::Stop(Reason::NoPublication)]
    "The publication does not exist."
    "[`postrider recover`](recovery.md). If there is no slot, `postrider init`."
22 PublicationReplaced "publication_replaced" "error" [FindingCode::Stop(Reason::PublicationReplaced)]
    "The publication was dropped and recreated after the slot was created."
    "[`postrider recover`](recovery.md). Do not drop the slot, which may hold the only copy of an event."
23 PublicationYounger "publication_younger" "error" [FindingCode::Stop(Reason::PublicationYounger)]
    "The slot is not recorded in `postrider.relay` and may be older than the publication."
    "[`postrider recover`](recovery.md). Do not drop the slot, which may hold the only copy of an event."
24 PublicationWithoutTable "publication_without_outbox" "error" [FindingCode::Stop(Reason::PublicationWithoutTable)]
    "The publication omits an outbox table. As a warning: it omits `postrider.command`, which carries \
     retries and replays. With polling, the table's trigger is missing or disabled."
    "`alter publication … add table`. With polling, `postrider recover`."
25 PublicationWithoutInsert "publication_without_insert" "error" [FindingCode::Stop(Reason::PublicationWithoutInsert)]
    "The publication does not send inserts."
    "Add `insert` to the publication's `publish` option."
26 PublicationNarrowed "publication_narrowed" "error" [FindingCode::Stop(Reason::PublicationNarrowed)]
    "The publication has a row filter or a column list on an outbox table."
    "`alter publication … drop table`, `add table`"
27 PublicationByPartition "publication_by_partition" "error" [FindingCode::Stop(Reason::PublicationByPartition)]
    "The publication sends a partitioned outbox under the names of its partitions."
    "`alter publication … set (publish_via_partition_root = true)`"
28 NoSlot "slot_missing" "error" [FindingCode::Stop(Reason::NoSlot)]
    "The slot does not exist."
    "[`postrider recover`](recovery.md). If there has never been a slot, `postrider slot create`."
29 SlotLost "slot_lost" "error" [FindingCode::Stop(Reason::SlotLost)]
    "The server has removed WAL that the slot still needed, or fails to decode it."
    "[`postrider recover`](recovery.md). If decoding fails, see [the steps](recovery.md#wal-that-the-server-cannot-decode)."
30 SlotKind "slot_kind" "error" [FindingCode::Stop(Reason::SlotKind)]
    "The slot is physical or temporary, uses another plugin, or belongs to another database. As a warning: a polling \
     relay has an unused slot."
    "Change `postgres.slot` and run `postrider init`. For the warning, `postrider slot drop --yes`."
31 SlotUnrecorded "slot_unrecorded" "error" [FindingCode::Stop(Reason::SlotUnrecorded)]
    "The slot was not created by Postrider, and may have missed events."
    "`postrider init --existing skip`"
32 SlotReplaced "slot_replaced" "error" [FindingCode::Stop(Reason::SlotReplaced)]
    "The slot was moved, or dropped and created again, since a relay last used it. With polling, the sequence was \
     reset."
    "`postrider slot adopt --yes`. If that records a gap, [`postrider recover`](recovery.md). With polling, \
     `postrider init`."
33 SlotElsewhere "slot_elsewhere" "error" [FindingCode::Stop(Reason::SlotElsewhere)]
    "The slot was recorded on another server, or before a promotion, an upgrade or a restore."
    "`postrider slot adopt --yes`. If that records a gap, [`postrider recover`](recovery.md)."
34 ExistingRows "existing_rows" "error" [FindingCode::Stop(Reason::ExistingRows)]
    "A backfill of existing rows was interrupted."
    "`postrider init --existing publish`"
35 Gap "gap" "warning" [FindingCode::Gap]
    "There is a [gap](recovery.md#gaps), the slot may skip events, or an outbox table has inheritance children. \
     As an error: events may be [lost in a gap](recovery.md#deleted-rows), or a relay would wait until it has checked the slot or recorded the gap."
    "`postrider recover`"
36 SlotFilling "slot_filling" "warning" [FindingCode::SlotFilling]
    "The slot retains more than half of `max_slot_wal_keep_size`. With polling, an event has been pending for a minute."
    "`postrider run`. If a relay is running, fix what blocks it."
37 SlotOverLimit "slot_over_limit" "error" [FindingCode::SlotOverLimit]
    "The slot retains more than `max_slot_wal_keep_size`, so the next checkpoint may invalidate it."
    "`alter system set max_slot_wal_keep_size`"
38 KeepUnlimited "wal_keep_unlimited" "warning" [FindingCode::KeepUnlimited]
    "`max_slot_wal_keep_size` is unlimited, so the disk eventually fills up if no relay runs."
    "`alter system set max_slot_wal_keep_size`"
39 KeepShort "wal_keep_short" "warning" [FindingCode::KeepShort]
    "`max_slot_wal_keep_size` is below 1 GB, or covers less than 8 hours at the WAL rate since the last \
     checkpoint."
    "`alter system set max_slot_wal_keep_size`"
40 IdleTimeout "idle_slot_timeout" "warning" [FindingCode::IdleTimeout]
    "`idle_replication_slot_timeout` (PostgreSQL 18) invalidates the slot if no relay runs for that long."
    "`alter system set idle_replication_slot_timeout`"
41 SenderTimeout "wal_sender_timeout" "warning" [FindingCode::SenderTimeout]
    "`wal_sender_timeout` is off, or below 2 seconds."
    "`alter system set wal_sender_timeout`"
42 NoWalsender "walsenders" "error" [FindingCode::NoWalsender]
    "Every walsender of the server is in use. It is only a warning while the relay has one."
    "`alter system set max_wal_senders`, and a restart"
43 NotDurable "not_durable" "warning" [FindingCode::NotDurable]
    "`fsync` or `full_page_writes` is off. As an error: one of Postrider's tables is unlogged."
    "`alter system set`, `alter table … set logged`"
44 OpenTransaction "open_transaction" "warning" [FindingCode::OpenTransaction | FindingCode::Stop(Reason::OpenTransactions)]
    "A writing transaction has been open for over a minute, which retains WAL. As an error: a repair of the slot is under way, and may wait for one."
    "Identify the session, then `select pg_terminate_backend`"
45 PreparedTransaction "prepared_transaction" "warning" [FindingCode::PreparedTransaction]
    "A prepared transaction has been pending for over a minute, which retains WAL."
    "`commit prepared` or `rollback prepared`"
46 HiddenTransactions "hidden_transactions" "note" [FindingCode::HiddenTransactions]
    "The role cannot see the age of other roles' transactions."
    "`grant pg_read_all_stats`"
47 AheadOfStandbys "ahead_of_standbys" "warning" [FindingCode::AheadOfStandbys]
    "Neither commits nor the slot wait for the standbys, so the relay can publish an event that a failover then loses."
    "Synchronous replication, or `alter system set synchronized_standby_slots` if the slot has the failover flag"
48 NotOnStandbys "no_failover_slot" "warning" [FindingCode::NotOnStandbys]
    "The slot's failover flag differs from `recover.failover` (PostgreSQL 17 and later). PostgreSQL synchronizes only a slot with the flag, and Patroni copies only one without it."
    "`ALTER_REPLICATION_SLOT … (FAILOVER …)`, or correct `recover.failover`"
49 BlockedByStandby "blocked_by_standby" "error" [FindingCode::BlockedByStandby]
    "A standby that `synchronized_standby_slots` or `synchronous_standby_names` requires is unavailable, so delivery stops."
    "Restore the standby, or remove it from that setting."
50 RelayIsSynchronous "relay_is_synchronous" "warning" [FindingCode::RelayIsSynchronous]
    "`synchronous_standby_names` matches the relay, which can delay a commit briefly."
    "List only the real standbys by name."
51 TwoPrimaries "two_primaries" "warning" [FindingCode::TwoPrimaries]
    "Two hosts in `postgres.url` accept writes."
    "Stop the one with the lower timeline."
52 StandbySlot "standby_slot" "warning" [FindingCode::StandbySlot]
    "Another host in `postgres.url` is unreachable, has too low a `wal_level`, has no usable copy of the slot or one that is 64 MB behind, or has its own slot of that name. With a single host, no standby reports a copy (PostgreSQL 17 and later)."
    "Raise `wal_level`, set up slot synchronization, and drop a former primary's own slot."
57 Feature "feature" "error"
    "`recover.auto`, `prune.older_than`, `outbox.published_at`, `outbox.delete_published` or `canary.every_s` is set but \
     cannot work. As a warning: `outbox.only` may leave out unsent rows, the settings \
     select no new row, rows were [left out or cannot be marked](marking.md#which-rows-are-marked), a mark \
     would be sent as an event, deleted rows bypass the archive, or a trigger could not be tried."
    "Grant the printed privileges, or correct what the message names."
58 ColumnType "column_type" "warning"
    "A mapped column has a type that the relay cannot use for it. As an error: every event would be \
     quarantined, or a filter or a status has a value that its column cannot hold."
    "Name another column or value, or give a numeric time its unit."
59 MessageIdCollision "message_id_collision" "error" [FindingCode::MessageIdCollision]
    "Several outbox tables have independent numeric ids, so different events get the same `message_id`."
    "`message.id = \"{schema}.{table}/{id}\"`, a shared sequence, or a `uuid` column"
60 BrokerUnreachable "broker_unreachable" "error"
    "The broker is unreachable or closes the connection. As a warning: another endpoint or address works."
    "Start the broker, or correct the host, the port or the scheme in `rabbitmq.url`. If they are right, see the broker's log."
61 BrokerTls "broker_tls" "error"
    "The TLS handshake failed, or a certificate or key file cannot be read."
    "Check the scheme, the port, `cacertfile`, `certfile` and `keyfile` in `rabbitmq.url`."
62 BrokerLogin "broker_login" "error"
    "The broker rejected the user name or password."
    "Find the cause in the broker's log, and correct the configured password or the user."
63 Vhost "vhost" "error"
    "The virtual host is missing, or the user may not use it."
    "`rabbitmqctl add_vhost`, `rabbitmqctl set_permissions`"
64 ExchangeMissing "exchange_missing" "error, or note if `run` declares it"
    "The exchange does not exist."
    "Declare it, or let the user declare it, with the printed command."
65 ExchangeDifferent "exchange_different" "error"
    "The exchange has another type, or is not durable (406)."
    "`rabbitmq.exchange_type`, or `rabbitmq.declare = false`"
66 ExchangeDeclare "exchange_declare_right" "error"
    "The exchange exists, but the user may not declare it (403)."
    "`rabbitmq.declare = false`"
67 ExchangeWrite "exchange_write_right" "error"
    "The user may not publish to the exchange (403)."
    "`rabbitmqctl set_permissions`"
68 TopicPermissions "topic_permissions" "warning"
    "Topic permissions limit the routing keys. As an error: they refuse the key of an event in the outbox."
    "Review them with `rabbitmqctl list_user_topic_permissions`."
69 Blocked "broker_blocked" "error"
    "A memory or disk alarm blocks all publishers."
    "See `rabbitmq-diagnostics alarms`."
70 FewChannels "channel_max" "warning"
    "The broker's `channel_max` is below `rabbitmq.lanes`, so some lanes are unused."
    "Lower `rabbitmq.lanes`."
71 SmallFrames "frame_max" "warning"
    "The broker's `frame_max` is below 8192, so `doctor` cannot check the exchange."
    "Raise `frame_max` in `rabbitmq.conf`."
72 QueuesNotChecked "queues_unseen" "note"
    "`rabbitmq.management_url` is not set, so the queues were not checked."
    "Set it."
73 Management "management" "warning"
    "The management API is unreachable, or the user lacks the `policymaker` tag or permissions in the \
     virtual host."
    "`rabbitmq-plugins enable rabbitmq_management`, `rabbitmqctl set_user_tags`"
74 QueueStatistics "queue_statistics" "warning"
    "The management API has no statistics for a queue, so its effective policy is unknown."
    "Review `rabbitmqctl list_policies`."
75 Unbound "exchange_unbound" "warning"
    "No queue is bound to the exchange, or to the route of a recent or unsent row."
    "Bind a queue."
76 QueueDrops "queue_drops" "warning"
    "A queue drops confirmed messages through `expires`, or through `message-ttl` or `max-length` without a \
         dead-letter exchange, or its dead letters reach no queue."
    "The printed `rabbitmqctl set_policy`"
77 QueueTransient "queue_transient" "warning"
    "A queue is not durable, or is deleted when its last consumer leaves."
    "Recreate it as a durable queue."
78 DeliveryLimit "queue_delivery_limit" "warning"
    "A quorum queue has a delivery limit but no dead-letter exchange."
    "`rabbitmqctl set_policy` with a dead-letter exchange"
79 NoDeadLetters "queue_dead_letters" "note"
    "A queue lacks a dead-letter exchange or a delivery limit, so rejected messages are dropped or \
     redelivered indefinitely."
    "`rabbitmqctl set_policy` with a dead-letter exchange. Since RabbitMQ 4.3, a delivery limit counts a requeuing `basic.reject` \
     but not a `basic.nack`, so consumers must use the former."
80 QueueMembers "queue_members" "warning"
    "Members of a quorum queue are offline. Without a majority it confirms nothing."
    "Start the missing nodes."
81 QueueLeaders "queue_leaders" "note"
    "One node of a cluster leads all quorum queues."
    "`rabbitmq-queues rebalance quorum`"
82 Unsendable "unsendable" "error" [FindingCode::Stop(Reason::Unsendable)]
    "PostgreSQL [cannot send](limits.md#encodings-and-oversized-rows) the slot's next transaction."
    "`postrider slot advance`, then insert the corrected rows again"
95 ParkedEvents "parked_events" "warning"
    "Events are quarantined."
    "`postrider quarantine list`, and after [fixing the cause](quarantine.md), `postrider quarantine retry`"
96 ReadingPaused "reading_paused" "warning"
    "The relay at `http.listen` has paused reading, because one aggregate or route fills its buffer."
    "Fix what the events wait for, or set [`limits.spill_bytes`](quarantine.md#spilling)."
110 NewerServer "server_untested" "note"
    "PostgreSQL or RabbitMQ is newer than the versions that this release was tested with."
    "Upgrade Postrider if there is a newer release."
111 DelayedRetry "queue_delayed_retry" "warning"
    "A quorum queue delays returned messages (`delayed-retry-type`, RabbitMQ 4.3), so later events overtake them."
    "The printed `rabbitmqctl set_policy`"
112 UntrustedFunction "untrusted_code" "warning"
    "Using an outbox table would run another role's code, or another role may create functions in the schema `postrider`."
    "See [Code of other roles](security.md#code-of-other-roles)."
113 ForeignLogins "foreign_logins" "error"
    "One of Postrider's roles has privileges in this database and in another, and a login can use it in both."
    "The printed steps give this database [a role of its own](procedures.md#several-services-on-one-server)."
114 OtherRelay "relay_mismatch" "error"
    "`postgres.slot` names the relay of another outbox. It is a warning if that setting, `postgres.publication` or \
     `outbox.table` differs from the database's record in another way."
    "See [Several outboxes in one database](database.md#several-outboxes-in-one-database)."
115 PartitionsMove "partitions_move" "warning"
    "A restart of RabbitMQ can move aggregates between [partitions](consumer-queues.md#partitions), because it does not \
     use Khepri. It is a note if the user may not read the feature flags."
    "On RabbitMQ 4, [pause the relays](procedures.md#upgrading-or-restarting-rabbitmq) and run \
     `rabbitmqctl enable_feature_flag --opt-in khepri_db`. Consumers that check sequence numbers need no change."
118 UnreadTable "table_unread" "warning"
    "`init` has added a table that the running relay does not read, or polls with other settings."
    "Deploy a relay that lists the table, or [complete its removal](migration-tools.md#rolling-back) with `postrider init`."
119 UnreadSlot "slot_unread" "warning"
    "Nobody reads the slot of another relay of this database, so it retains more and more WAL."
    "Start that relay. If it is retired, drop and forget its slot with the commands in the message."
120 StepFailed "step_failed" "error"
    "A server refused a step of the relay for a reason that has no finding of its own. The step and the server's message are printed."
    "Remove the obstacle that the message names. A fix is printed only if the cause is certain."
130 EarlyEvents "early_events" "warning" [FindingCode::AmbiguousDueTime]
    "A due time would be [ignored or misread](scheduling.md#warnings-about-early-events), so events can be sent early. It is an \
     error if `init` would refuse the table."
    "Change the column's type, or set `outbox.due`."
131 LocalTime "local_event_time" "error" [FindingCode::LocalTime]
    "The column in `outbox.occurred_at` has [no time zone](existing-tables.md#times-without-a-zone), and its default writes local time. \
     As a warning: a mark writes UTC to such a column, while the application uses local time."
    "The printed `alter table`"
132 NoGuard "guard_missing" "warning"
    "An outbox table lacks its [guard](writing-events.md#with-an-orm), or has one for other columns or filters, so a transaction \
     can change an event after inserting it, or before it is due."
    "`postrider init`, as the table's owner. If the guard is disabled, `alter table … enable trigger`."
133 DeadBinding "binding_never_matches" "error"
    "A binding has `*` or `#` where its exchange takes them literally, so its queue gets no events through it."
    "Bind a pattern such as `order.#`, and remove the old binding."
135 OutdatedMessages "outdated_messages" "warning"
    "Pending events were stored with [another route or message format](scheduling.md#changing-the-configuration)."
    "Run `postrider scheduled remap --all`."
136 PendingIndex "pending_row_index" "error" [FindingCode::PendingIndex]
    "With marking, a [unique index covers only the pending rows](marking.md#one-pending-row-for-each-key), so an upsert can stop a key for good."
    "Insert a row for each event, and drop the index. If no upsert updates a row, add the comment that the message names."
140 NoPartition "partition_missing" "warning"
    "The outbox has [daily partitions](retention.md#daily-partitions), but none for tomorrow, and the relay does not prune."
    "Set `prune.older_than`, or run `postrider prune` every day."
141 NotPruned "not_pruned" "warning"
    "No pruning of an outbox table is configured or recorded, so it grows until the disk is full."
    "Set [`prune.older_than`](retention.md). Or run `postrider prune` every day."
142 OperatorLogin "operator_login" "note"
    "`postgres.url` has an operator's login, so the relay's privileges were not checked."
    "Also run `doctor` with the relay's login."
145 NotStreamed "not_streamed" "note"
    "The relay [does not stream](database.md#where-the-relay-streams) large transactions, so events wait while the server reads one at its commit."
    "None is needed. To shorten that wait, remove the cause that the message names."
150 MixedOwners "mixed_owners" "warning"
    "A function that runs as its owner may not use a function or table of [another owner](security.md#owners)."
    "The printed `alter … owner to`"
151 UntrackedSessions "track_activities" "warning"
    "`track_activities` is off, so the alert `PostriderInboxHandlerHangs` cannot fire."
    "`alter system set track_activities`"
152 ServerFault "server_fault" "warning"
    "This minor release of PostgreSQL has a [known fault](limits.md#faults-of-postgresql) in logical decoding."
    "Upgrade the server to the release that the message names, or to a later one."
155 OtherBroker "other_broker" "error" [FindingCode::Stop(Reason::OtherBroker)]
    "The database records another broker or virtual host, so it may be a [copy](recovery.md#restores-and-copies)."
    "For a copy, run `postrider identity new --yes`. After a restore or a move, run `postrider identity keep --yes`."
160 ConsumerNotSetUp "consumer_not_set_up" "error" [FindingCode::Stop(Reason::Consumers)]
    "A [described consumer](consumers.md) differs from the database's record, or lacks its queue, a binding or its inbox. \
     It is a warning if its queue or its inbox cannot be checked, if it waits for its history, if its queue has a further binding, or if the configuration lacks it."
    "`postrider consumers apply`"
161 ConsumerLacksEvents "consumer_lacks_events" "warning"
    "A consumer lacks old events, so [pruning is held back](retention.md#described-consumers)."
    "`postrider verify`"
167 PatternSelectsNothing "pattern_selects_nothing" "warning"
    "A pattern of a [described consumer](consumers.md) selects none of the latest 1,000 outbox rows."
    "Correct `bind`, unless its events are rare."
}

/// Generates the Markdown table for `docs/doctor.md`.
pub fn findings_reference() -> String {
    let row = |(code, level, meaning, fix): &(Code, &str, &str, &str)| {
        format!("| `{}` | `{}` | {level} | {meaning} | {fix} |\n", code.number(), code.key())
    };
    let rows: String = ROWS.iter().map(row).collect();
    format!("| Number | Key | Level | Meaning | Fix |\n| --- | --- | --- | --- | --- |\n{rows}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_are_unique() {
        let keys: BTreeSet<_> = ROWS.iter().map(|(code, ..)| code.key()).collect();
        assert_eq!(keys.len(), ROWS.len());
        assert_eq!(Code::MissingRight.number(), "PR-012");
    }
}
