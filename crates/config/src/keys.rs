//! Declares every configuration key. Parsing, `postrider config`, the man page and `docs/configuration.md` are
//! all derived from this list.

use std::sync::LazyLock;

use postrider_relay::{Extra, HeaderTemplate, Role, Template};

use crate::key::DefaultValue::{self, Is, Unset};
use crate::key::Key;
use crate::key::ValueType::{self, Bool, ColumnValue, Float, Integer, OneOf, Text, Url};
use crate::outbox::{self, ColumnDefault, TableRoute};
use crate::syntax::{
    age_or_empty, column_name, listen, management_url, not_empty, parses, postgres_url, publication_name,
    rabbitmq_url, row_filter, short, short_template, slot_name, table_name, topic_pattern, type_name,
};
use crate::{log_level, preset};

/// All keys, grouped by section in the order of the documentation.
pub(crate) static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let columns = Role::ALL.map(|role| key(role.as_str(), COLUMN, Is(role.as_str()), role.description()));
    let sections = [
        ("postgres", POSTGRES),
        ("outbox", OUTBOX),
        ("outbox", &columns),
        ("outbox", OUTBOX_OPTIONS),
        ("message", MESSAGE),
        ("rabbitmq", RABBITMQ),
        ("limits", LIMITS),
        ("retry", RETRY),
        ("quarantine", QUARANTINE),
        ("prune", PRUNE),
        ("recover", RECOVER),
        ("polling", POLLING),
        ("canary", CANARY),
        ("http", HTTP),
        ("log", LOG),
    ];
    sections.iter().flat_map(|&(section, keys)| keys.iter().map(move |key| Key { section, ..*key })).collect()
});

const TEXT: ValueType = Text { expected: "text", check: not_empty };
/// An AMQP short string.
const SHORT: ValueType = Text { expected: "at most 255 bytes", check: short };
const COLUMN: ValueType = Text { expected: "a column's name", check: column_name };
const TEMPLATE: ValueType =
    Text { expected: "a template with placeholders in braces", check: parses::<Template> };

const POSTGRES: &[Key] = &[
    key(
        "url",
        Url { expected: "a libpq connection string", check: postgres_url },
        Unset("postgres://postrider_relay@localhost:5432/shop?sslmode=verify-full&sslrootcert=system"),
        "The database, as a libpq URL or connection string. Multiple hosts and Unix sockets are supported.",
    ),
    key(
        "password_file",
        TEXT,
        Unset("/run/secrets/postgres"),
        "File containing the password, as an alternative to a password in the URL.",
    ),
    key(
        "slot",
        Text { expected: "1 to 63 of a-z, 0-9 and _", check: slot_name },
        Is("postrider"),
        "The relay's name. With the WAL source, it is also the replication slot to read.",
    ),
    key(
        "publication",
        Text { expected: "a name of 1 to 63 bytes", check: publication_name },
        Is("postrider"),
        "The publication that includes the outbox tables. Only the WAL source reads it.",
    ),
    key(
        "report_every_ms",
        Integer { min: 10, max: 60_000 },
        Is("1000"),
        "Interval between position reports while idle, capped at a quarter of `wal_sender_timeout`. \
         Delivered events are acknowledged within about 100 ms regardless. With polling, it is the \
         interval between checks of the triggers and the backlog.",
    ),
    key(
        "streaming",
        Bool,
        Is("true"),
        "Receive large transactions while they are open, so that they do not delay other events. Consumers get \
         the same messages either way. It has no effect with polling, and `doctor` says if anything else prevents it.",
    ),
];

const OUTBOX: &[Key] = &[
    list(
        "table",
        Text { expected: "schema.table, with SQL quoting", check: table_name },
        Is("postrider.outbox"),
        "The outbox tables.",
    ),
    key(
        "preset",
        OneOf(preset::OUTBOX),
        Is("none"),
        "The table layout of another framework. It changes the defaults of other keys.",
    ),
];

const OUTBOX_OPTIONS: &[Key] = &[
    key(
        "ordered",
        Bool,
        Is("true"),
        "Set to false for a table without an aggregate. Each event is then its own aggregate, so events are \
         published in no particular order and never block each other.",
    ),
    list(
        "defaults",
        Text { expected: "KEY=TEXT, such as event_type=changed", check: parses::<ColumnDefault> },
        Is(""),
        "Values for NULL or missing columns, such as `event_type=changed`. They are merged with those of \
         the preset.",
    ),
    list(
        "extra",
        Text {
            expected: "COLUMN[?][:header[:NAME]|:envelope[:NAME]], such as tenant:header:x-tenant",
            check: parses::<Extra>,
        },
        Is(""),
        "Additional columns, as `COLUMN[?][:header[:NAME]|:envelope[:NAME]]`. `?` allows the column to be \
         missing. A column without a destination is available only to templates.",
    ),
    list(
        "only",
        Text { expected: "COLUMN=TEXT, such as listener_id=postrider", check: row_filter },
        Is(""),
        "Publish only rows with these values, such as `listener_id=postrider` or `live=true`. Several values of \
         one column are alternatives, and `null` or nothing matches NULL. Other rows are ignored and counted.",
    ),
    key(
        "due",
        COLUMN,
        Is(""),
        "Column with the time or delay at which the message is due. The event is not sent earlier. By default, \
         `postrider.outbox` uses `due_at`. `none` says that a column of your own table only looks like a due time.",
    ),
    key(
        "published_at",
        COLUMN,
        Is(""),
        "Timestamp, boolean or status column that the relay sets after delivery. A backfill skips the rows in \
         which it is already set.",
    ),
    key(
        "published_value",
        ColumnValue,
        Is(""),
        "The value to write if `outbox.published_at` is a status column, such as `sent` or `2`.",
    ),
    list(
        "unpublished_values",
        ColumnValue,
        Is(""),
        "The values of that status column that still have to be sent, such as `new` and `claimed`. `null` stands for \
         NULL.",
    ),
    list(
        "published_also",
        Text {
            expected: "COLUMN=now(), COLUMN=null or COLUMN=VALUE",
            check: |text| outbox::further_mark(text).map(drop),
        },
        Is(""),
        "Further columns to set together with `outbox.published_at`, such as `processed_at=now()`, `locked_by=null` or \
         `sent_by=relay`.",
    ),
    key(
        "delete_published",
        Bool,
        Is("false"),
        "Delete each row after delivery, instead of setting `outbox.published_at`.",
    ),
    key(
        "message_prefix",
        Text { expected: "a prefix of at most 63 bytes", check: column_name },
        Is(""),
        "Also publish transactional `pg_logical_emit_message` calls with this prefix. Disabled if empty.",
    ),
];

const MESSAGE: &[Key] = &[
    key(
        "preset",
        OneOf(preset::MESSAGE),
        Is("none"),
        "The message format of another framework. It changes the defaults of the message keys, the \
         exchange and the routing key.",
    ),
    key(
        "format",
        OneOf(&[
            "raw",
            "json-string",
            "envelope",
            "cloudevents-binary",
            "cloudevents-structured",
            "template",
        ]),
        Is("raw"),
        "How the body is built from the payload.",
    ),
    key(
        "body",
        TEMPLATE,
        Is(""),
        "Template for the body when the format is `template`. `{payload}` inserts the payload as JSON and \
         `{payload|json}` as a JSON string. A result that is not JSON is quarantined, unless \
         `message.content_type` names another type.",
    ),
    key(
        "id",
        TEMPLATE,
        Is("{id}"),
        "Template for the `message_id` property. `{id|uuid}` always produces a UUID.",
    ),
    key("type", TEMPLATE, Is("{event_type}"), "Template for the `type` property, which is omitted if empty."),
    key(
        "correlation_id",
        TEMPLATE,
        Is("{correlation_id}"),
        "Template for the `correlation_id` property, which is omitted if a placeholder is NULL.",
    ),
    key(
        "priority",
        TEMPLATE,
        Is(""),
        "Template for the `priority` property, from 0 to 255. Omitted if empty or NULL.",
    ),
    key(
        "expiration",
        TEMPLATE,
        Is(""),
        "Template for the `expiration` property, in milliseconds. Omitted if empty or NULL.",
    ),
    key(
        "reply_to",
        TEMPLATE,
        Is(""),
        "Template for the `reply_to` property, of at most 255 bytes. Omitted if empty or NULL.",
    ),
    key(
        "content_encoding",
        TEMPLATE,
        Is(""),
        "Template for the `content_encoding` property, of at most 255 bytes. Omitted if empty or NULL. The \
         relay does not compress the body.",
    ),
    key(
        "content_type",
        SHORT,
        Is(""),
        "The `content_type` property. If empty, it follows from the payload or the format. With a JSON \
         type, a NULL payload is sent as `null` instead of an empty body.",
    ),
    key(
        "own_headers",
        Bool,
        Is("true"),
        "Add the standard headers such as `aggregate_type`. `postrider_position` is always added.",
    ),
    key("text_headers", Bool, Is("false"), "Send integer and boolean header values as strings."),
    key(
        "flat_headers",
        Bool,
        Is("false"),
        "Drop row headers that are arrays or objects instead of quarantining the event.",
    ),
    list(
        "headers",
        Text {
            expected: "NAME=[long:|bool:|timestamp:]TEMPLATE, such as tenant={aggregate_type}",
            check: parses::<HeaderTemplate>,
        },
        Is(""),
        "Additional headers, as `NAME=[long:|bool:|timestamp:]TEMPLATE`. A header is omitted if a \
         placeholder is NULL.",
    ),
    list(
        "type_names",
        Text { expected: "EVENT_TYPE=NAME", check: type_name },
        Is(""),
        "Values of the `{type_name}` placeholder, as `EVENT_TYPE=NAME`. These are usually the consumers' \
         class names.",
    ),
    key(
        "type_name",
        TEMPLATE,
        Is("{event_type}"),
        "Template for `{type_name}` for event types not listed in `message.type_names`.",
    ),
    key(
        "source",
        Text { expected: "a template for a URI reference", check: parses::<Template> },
        Is("/postrider/{aggregate_type}"),
        "Template for the CloudEvents `source` attribute.",
    ),
    key(
        "cloudevents_prefix",
        OneOf(&["ce-", "cloudEvents_", "cloudEvents:", "cloudEvents_,ce-"]),
        Is("ce-"),
        "The header prefix of the `cloudevents-binary` format. With two, each attribute is sent under both.",
    ),
];

const RABBITMQ: &[Key] = &[
    key(
        "url",
        Url { expected: "an amqp:// or amqps:// URL", check: rabbitmq_url },
        Unset("amqps://postrider@localhost:5671/%2f"),
        "The broker, as an `amqp://` or `amqps://` URL.",
    ),
    list(
        "urls",
        Url { expected: "amqp:// or amqps:// URLs", check: rabbitmq_url },
        Unset("amqps://postrider@a:5671/%2f, amqps://postrider@b:5671/%2f"),
        "The nodes of a cluster, tried in turn. Use this instead of `rabbitmq.url`.",
    ),
    key(
        "password_file",
        TEXT,
        Unset("/run/secrets/rabbitmq"),
        "File containing the password, as an alternative to a password in the URL.",
    ),
    key(
        "management_url",
        Url { expected: "an http:// or https:// URL", check: management_url },
        Unset("http://localhost:15672"),
        "The management API, used by `postrider doctor` and to name a full queue. The AMQP login is used \
         unless this URL has its own.",
    ),
    key(
        "exchange",
        Text { expected: "a name or template of at most 255 bytes", check: short_template },
        Is("postrider"),
        "The exchange to publish to, unless the row names one. A template with placeholders requires \
         `rabbitmq.declare = false`.",
    ),
    key("exchange_type", SHORT, Is("topic"), "The type with which the exchange is declared."),
    key(
        "declare",
        Bool,
        Is("true"),
        "Declare the exchange as durable on connecting. If false, it must already exist.",
    ),
    key(
        "routing_key",
        Text { expected: "a template such as orders.{event_type}", check: parses::<Template> },
        Is("{aggregate_type}.{event_type}"),
        "Template for the routing key, unless the row has its own.",
    ),
    list(
        "routes",
        Text {
            expected: "TABLE EXCHANGE [ROUTING_KEY], such as public.audit audit",
            check: parses::<TableRoute>,
        },
        Is(""),
        "Per-table destinations, as `TABLE EXCHANGE [ROUTING_KEY]`. An exchange of `-` means \
         `rabbitmq.exchange`.",
    ),
    list(
        "optional_keys",
        Text { expected: "a topic pattern, such as invoice.issued or audit.#", check: topic_pattern },
        Is(""),
        "Topic patterns for the routing keys that need no subscriber. If no queue is bound for such an event, \
         it is counted and dropped. `quarantine.unrouted` applies to all others.",
    ),
    key(
        "lanes",
        Integer { min: 1, max: 256 },
        Is("8"),
        "The number of windows that can always be in flight. Each lane has an AMQP channel.",
    ),
    key(
        "extra_lanes",
        Integer { min: 0, max: 256 },
        Is("24"),
        "Additional lanes that are used when the round trip to the broker would limit throughput or \
         delay events. Defaults to 0 if `rabbitmq.lanes` or `rabbitmq.window_events` is set.",
    ),
    key(
        "window_events",
        Integer { min: 1, max: 10_000 },
        Is("128"),
        "The maximum number of events in a window, the batch that one lane publishes at a time.",
    ),
    key(
        "events_per_key",
        Integer { min: 1, max: 10_000 },
        Is("1"),
        "The maximum number of unconfirmed events per aggregate. Above 1, a rejected event can be \
         overtaken.",
    ),
    key(
        "confirm_timeout_ms",
        Integer { min: 100, max: 3_600_000 },
        Is("30000"),
        "How long to wait for a publisher confirm before publishing the event again. It begins when the upload has ended or stalled.",
    ),
    key(
        "heartbeat_s",
        Integer { min: 1, max: 3600 },
        Is("10"),
        "The AMQP heartbeat interval. An unresponsive broker is detected after two intervals.",
    ),
    key(
        "message_bytes_max",
        Integer { min: 1, max: 536_870_912 },
        Is("16777216"),
        "Events with a larger body are quarantined. This must not exceed the broker's `max_message_size`.",
    ),
];

const LIMITS: &[Key] = &[
    key(
        "in_flight_events",
        Integer { min: 1, max: 10_000_000 },
        Is("16384"),
        "The maximum number of events in memory, including those awaiting a retry. Reading pauses at the \
         limit.",
    ),
    key(
        "in_flight_bytes",
        Integer { min: 1, max: 1 << 40 },
        Is("67108864"),
        "The maximum total size of the events in memory. A larger event is processed alone. With \
         `postgres.streaming`, the events of open transactions can take half of this amount in addition.",
    ),
    key(
        "spill_bytes",
        Integer { min: 0, max: 1 << 50 },
        Is("0"),
        "The maximum total size of the events of busy aggregates and rejecting routes that wait in \
         PostgreSQL instead of in memory, so that reading continues. 0 disables this.",
    ),
    key(
        "events_per_second",
        Integer { min: 0, max: 10_000_000 },
        Is("0"),
        "The maximum publishing rate, or 0 for no limit.",
    ),
    key(
        "drain_timeout_ms",
        Integer { min: 0, max: 3_600_000 },
        Is("10000"),
        "The time limit for a graceful shutdown.",
    ),
];

const RETRY: &[Key] = &[
    key(
        "attempts",
        Integer { min: 1, max: 1_000_000 },
        Is("12"),
        "The number of attempts before an unroutable or unconfirmed event is quarantined.",
    ),
    key(
        "first_ms",
        Integer { min: 1, max: 3_600_000 },
        Is("100"),
        "The delay before the first retry. It doubles with each attempt.",
    ),
    key("max_ms", Integer { min: 1, max: 3_600_000 }, Is("30000"), "The maximum delay between attempts."),
    key(
        "jitter",
        Float { min: 0.0, max: 1.0 },
        Is("0.2"),
        "The fraction of each delay that is randomised, from 0 to 1.",
    ),
];

const QUARANTINE: &[Key] = &[
    key(
        "scope",
        OneOf(&["key", "event", "halt"]),
        Is("key"),
        "What an undeliverable event blocks: its aggregate (`key`), nothing (`event`), or all new events \
         (`halt`).",
    ),
    key(
        "unrouted",
        OneOf(&["key", "event", "accept", "drop"]),
        Is("key"),
        "Like `quarantine.scope`, for events that reach no queue. `drop` counts and drops such an event at \
         once, and `accept` does so after `retry.attempts`.",
    ),
    key(
        "burst_events",
        Integer { min: 1, max: 1_000_000 },
        Is("50"),
        "After this many consecutive undeliverable events, the relay reports `held` and keeps further ones \
         in memory until its buffer is three quarters full.",
    ),
    key(
        "auto_retry",
        Bool,
        Is("true"),
        "Resend events that were quarantined because of their route, in order, once the route works.",
    ),
    key(
        "retention_days",
        Integer { min: 0, max: 36_500 },
        Is("7"),
        "How long to keep delivered or discarded quarantine rows and executed requests. 0 keeps them \
         indefinitely.",
    ),
];

const PRUNE: &[Key] = &[
    key(
        "older_than",
        Text { expected: "an age such as 7d, 12h or 30m, or empty for off", check: age_or_empty },
        Is(""),
        "Let the relay delete delivered outbox rows older than this, such as `7d`. Disabled if empty.",
    ),
    key("every_s", Integer { min: 1, max: 31_536_000 }, Is("3600"), "The interval between pruning runs."),
    key(
        "archive_table",
        Text { expected: "schema.table, with SQL quoting", check: table_name },
        Unset("public.outbox_archive"),
        "Move pruned rows to this table instead of deleting them. It needs all columns of the outbox.",
    ),
];

const RECOVER: &[Key] = &[
    key(
        "auto",
        Bool,
        Is("true"),
        "Whether `run` recreates a lost slot and repairs gaps from the outbox table by itself. It never does so if `outbox.only` is \
         set or `outbox.id` is empty.",
    ),
    key(
        "failover",
        Bool,
        Is("true"),
        "Whether `doctor` expects a failover slot (PostgreSQL 17 and later), and `recover.auto` recreates one as such. \
         Turn it off if Patroni copies the slot.",
    ),
];

const POLLING: &[Key] = &[
    key(
        "interval_ms",
        Integer { min: 5, max: 60_000 },
        Is("100"),
        "How often an idle polling relay looks for new events, capped at a fifth of `lease_ms`.",
    ),
    key(
        "lease_ms",
        Integer { min: 1000, max: 300_000 },
        Is("10000"),
        "How long a standby waits before it replaces a polling relay that has stopped responding.",
    ),
];

const CANARY: &[Key] = &[key(
    "every_s",
    Integer { min: 0, max: 60 },
    Is("0"),
    "The interval between end-to-end test events, or 0 to disable them.",
)];

const HTTP: &[Key] = &[
    key(
        "listen",
        Text { expected: "address:port, or empty for off", check: listen },
        Is("127.0.0.1:9465"),
        "The address of the status page and the HTTP endpoints. Disabled if empty. Port 0 picks a free \
         port and logs it.",
    ),
    key(
        "token_file",
        TEXT,
        Unset("/run/secrets/postrider-http"),
        "File containing a bearer token that all endpoints except `/livez` and `/readyz` require.",
    ),
    key(
        "stalled_after_ms",
        Integer { min: 100, max: 86_400_000 },
        Is("60000"),
        "`/readyz` reports `stalled` when an event or the stream has been stuck for this long.",
    ),
];

const LOG: &[Key] = &[
    key("format", OneOf(&["text", "json"]), Is("text"), "Plain text, or one JSON object per line."),
    key(
        "level",
        Text { expected: "off, error, warn, info, debug or trace", check: log_level::check },
        Is("info"),
        "The log level, optionally followed by per-target levels, such as `info,lapin=warn`.",
    ),
];

/// Declares a key. [`KEYS`] fills in its section.
const fn key(
    name: &'static str,
    value_type: ValueType,
    default: DefaultValue,
    description: &'static str,
) -> Key {
    Key { section: "", name, value_type, list: false, default, description }
}

const fn list(
    name: &'static str,
    value_type: ValueType,
    default: DefaultValue,
    description: &'static str,
) -> Key {
    Key { list: true, ..key(name, value_type, default, description) }
}
