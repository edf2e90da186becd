//! Assigns a table's columns to roles by their names, their types and a sample of their values.

use postrider_postgres::marking::Partitioning;
use postrider_postgres::{TableName, TypeClass};
use postrider_relay::{Columns, EpochUnit, Role};
use postrider_terminal::table::escape;
use serde::de::IgnoredAny;

use crate::tables::column_types::expected;
use crate::tables::column_values::DeclaredValues;
use crate::tables::sample::{TableColumn, TableSample};
use crate::tables::status_column::{guess_published, guess_unpublished};

/// Common column names for a role, best first, in the form that [`find`] compares.
fn synonyms(role: Role) -> &'static str {
    match role {
        Role::Id => "eventid messageid eventuuid uuid id",
        Role::AggregateType => {
            "aggregatetype aggregatetypename aggregatename entitytype entitytypename entityname resourcetype streamtype \
             eventabletype"
        }
        Role::AggregateId => {
            "aggregateid aggregatekey aggregateidentifier entityid resourceid streamid eventableid partitionkey \
             orderingkey messagekey key"
        }
        Role::EventType => {
            "eventtype eventtypename messagetype messagetypename eventname messagename type typename event kind name topic \
             subject routingkey"
        }
        Role::EventVersion => "eventversion schemaversion",
        Role::Payload => {
            "payload eventpayload messagepayload eventdata messagedata eventbody messagebody eventcontent messagecontent \
             body content data message value"
        }
        Role::Headers => "headers messageheaders eventheaders metadata messagemetadata eventmetadata meta",
        Role::OccurredAt => {
            "occurredat occurredon eventtime createdat createdon created createddate createtime creationtime \
             insertedat timestamp"
        }
        Role::AggregateSeq => "aggregateseq aggregateversion aggregatesequence streamversion",
        Role::CorrelationId => "correlationid",
        Role::CausationId => "causationid",
        Role::Traceparent => "traceparent",
        Role::RoutingKey => "routingkey topic",
        Role::Exchange => "exchange exchangename",
        Role::ContentType => "contenttype",
    }
}

/// What a poller calls a row that it has sent, as in `is_processed` or `completed_at`.
const PUBLISHED: &str =
    "published processed sent dispatched delivered relayed completed finished handled forwarded done";

/// The keys of `[message]` that are proposed for a column of the same name. A priority or an expiration would weaken the
/// guarantees, so those are left to the user.
const PROPERTIES: [&str; 2] = ["content_encoding", "reply_to"];

/// The column that looks like a poller's status, and what is known about its values.
pub(crate) struct Status {
    pub(super) column: String,
    pub(super) counts: Vec<(Option<String>, u64)>,
    pub(super) declared: DeclaredValues,
}

/// The lines of the `[outbox]` and `[message]` sections, and what the user still has to decide.
#[derive(Default)]
pub(super) struct Proposal {
    pub(super) lines: Vec<String>,
    pub(super) decisions: Vec<String>,
    /// The column with the event time, or empty.
    pub(super) time_column: String,
}

impl Proposal {
    pub(super) fn set(&mut self, key: &str, value: impl Into<toml::Value>, comment: &str) {
        let line = format!("{key} = {}", value.into());
        self.lines.push(if comment.is_empty() { line } else { format!("{line:40} # {}", escape(comment)) });
    }

    fn comment(&mut self, text: &str) {
        self.lines.push(format!("# {}", escape(text)));
    }

    fn decide(&mut self, decision: String) {
        self.comment(&format!("DECIDE: {decision}"));
        self.decisions.push(decision);
    }

    pub(super) fn guess(
        &mut self,
        name: &TableName,
        table: &TableSample,
        status: Option<&Status>,
        partitioning: &Partitioning,
    ) {
        let columns = assign(table);
        self.time_column = columns.occurred_at.map_or_default(|column| column.name.clone());
        let due = due_column(table);
        let properties = property_columns(table);
        let is_used = |column: &TableColumn| {
            let used = Role::ALL.into_iter().filter_map(|role| *columns.get(role));
            let extra = properties.iter().map(|(_, column)| *column);
            used.chain(due).chain(extra).any(|used| used.name == column.name)
        };
        let unused = table.columns.iter().filter(|column| !is_used(column)).map(|column| &*column.name);
        let unused = unused.collect::<Vec<_>>().join(", ");
        let mut defaults = Vec::new();
        for role in Role::ALL {
            let key = role.as_str();
            match (role, columns.get(role)) {
                (Role::OccurredAt, Some(column)) if column.class.is_number() => self.set_epoch(table, column),
                (_, Some(column)) if column.name == key => self.set(key, key, ""),
                (_, Some(column)) => self.set(key, &*column.name, &format!("guess ({})", column.type_name)),
                (Role::Id, None) if columns.aggregate_id.is_some() => {
                    self.set(key, "", "ids are generated from the WAL position");
                }
                (Role::Id | Role::Payload, None) => {
                    self.decide(format!("set outbox.{key} to one of: {unused}"));
                }
                (Role::AggregateId, None) => {
                    let comment = "guess: no aggregate; for ordered events, set aggregate_id instead";
                    self.set("ordered", false, comment);
                }
                (Role::AggregateType | Role::EventType, None) => {
                    defaults.push(format!("{key}={}", name.table));
                }
                (_, None) if table.column(key).is_some() => {
                    self.set(key, "", "the column of this name is not usable");
                }
                (_, None) => {}
            }
        }
        self.guess_due(table);
        if columns.payload.is_some_and(|column| column.class != TypeClass::Json && holds_json(table, column))
        {
            defaults.push("content_type=application/json".to_owned());
        }
        if !defaults.is_empty() {
            self.set("defaults", defaults, "guess: values that have no column");
        }
        if !properties.is_empty() {
            let names: Vec<&str> = properties.iter().map(|(_, column)| &*column.name).collect();
            self.set("extra", names, "for the properties in [message]");
        }
        if !unused.is_empty() {
            self.comment(&format!("Columns that are not published (see outbox.extra): {unused}"));
        }
        self.guess_marking(table, status, partitioning);
        self.guess_message(columns.headers, &properties);
    }

    fn guess_message(&mut self, headers: Option<&TableColumn>, properties: &[(&str, &TableColumn)]) {
        let may_nest_headers = headers.is_some_and(|column| column.name != "headers");
        if may_nest_headers || !properties.is_empty() {
            self.lines.push("\n[message]".to_owned());
        }
        if may_nest_headers {
            self.set("flat_headers", true, "guess: omit nested headers instead of quarantining the event");
        }
        for (key, column) in properties {
            self.set(key, format!("{{{}}}", column.name), "guess: the AMQP property of this name");
        }
    }

    /// Proposes a mark, unless it would move its row to another partition and no filter could ignore that insert.
    fn guess_marking(&mut self, table: &TableSample, status: Option<&Status>, partitioning: &Partitioning) {
        let filled = [TypeClass::Bool, TypeClass::Time].map(|class| published_column(table, class));
        let mut filled = filled.into_iter().flatten().map(|column| &*column.name);
        let mut written = filled.clone().chain(status.map(|status| &*status.column));
        let Some(moving) = written.find(|column| partitioning.depends_on(column)) else {
            return self.propose_mark(table, status);
        };
        let cause = format!("The table is partitioned by {moving}, so a mark would be sent as a new event");
        if let Some(filter) = filled.find_map(|column| partitioning.filter_for(column)) {
            self.propose_mark(table, status);
            self.comment(&format!("{cause} without this filter, which every new row must match:"));
            self.comment(&format!("only = {}", toml::Value::from(filter)));
        } else {
            self.comment(&format!("{cause}. See \"Replacing your own poller\"."));
        }
    }

    /// The settings are comments, because they make the relay change the table.
    fn propose_mark(&mut self, table: &TableSample, status: Option<&Status>) {
        const HEADING: &str = "To take over from your own poller and keep its cleanup job working:";
        let (time, flag) =
            (published_column(table, TypeClass::Time), published_column(table, TypeClass::Bool));
        let set_time = time.map(|column| format!("{}=now()", column.name));
        let set_flag = flag.map(|column| format!("{}=true", column.name));
        let Some(Status { column, counts, declared }) = status else {
            if let Some(column) = flag.or(time) {
                self.comment(HEADING);
                self.comment(&format!("published_at = {}", toml::Value::from(&*column.name)));
                self.propose_further_marks(flag.and(set_time));
            } else {
                self.comment("No column seems to record what was sent. If you have a poller, see \"Replacing your own poller\".");
            }
            return;
        };
        let is_number = table.column(column).is_some_and(|column| column.class == TypeClass::Integer);
        let published = guess_published(counts, declared);
        let published = published.as_deref().unwrap_or(if is_number { "1" } else { "sent" });
        let value = |text: &str| match text.parse::<i64>() {
            Ok(number) if is_number => toml::Value::from(number),
            _ => toml::Value::from(text),
        };
        let unpublished: Vec<_> =
            guess_unpublished(counts, declared, published).iter().map(|it| value(it)).collect();
        self.comment(HEADING);
        self.comment(&format!("published_at = {}", toml::Value::from(&**column)));
        self.comment(&format!("published_value = {}", value(published)));
        self.comment(&format!("unpublished_values = {}", toml::Value::from(unpublished)));
        self.propose_further_marks(set_time.into_iter().chain(set_flag));
        let rows =
            counts.iter().map(|(value, rows)| format!("{rows} {}", value.as_deref().unwrap_or("null")));
        let rows = rows.collect::<Vec<_>>().join(", ");
        self.comment(&format!("Compare these guesses with your poller. Rows by {column}: {rows}"));
    }

    fn propose_further_marks(&mut self, items: impl IntoIterator<Item = String>) {
        let items = Vec::from_iter(items);
        if !items.is_empty() {
            self.comment(&format!("published_also = {}", toml::Value::from(items)));
        }
    }

    pub(super) fn guess_due(&mut self, table: &TableSample) {
        let Some(TableColumn { name, class, type_name, .. }) = due_column(table) else { return };
        if is_time_or_delay(*class) {
            self.set("due", &**name, "guess: an event is not sent before this time");
        } else {
            self.decide(format!(
                "{name} looks like a due time, but outbox.due cannot read the type {type_name}; convert the column to \
                 timestamptz and set outbox.due, or set outbox.due = \"none\" if it is not one"
            ));
        }
    }

    /// Picks the unit that puts a sample value between the years 2001 and 2096.
    fn set_epoch(&mut self, table: &TableSample, column: &TableColumn) {
        let whole = |value: Vec<u8>| String::from_utf8(value).ok()?.split('.').next()?.parse::<i64>().ok();
        let unit = values(table, column).filter_map(whole).find_map(|value| {
            EpochUnit::ALL
                .into_iter()
                .find(|unit| (1_000_000_000..4_000_000_000).contains(&(value / unit.per_second)))
        });
        let name = &column.name;
        if let Some(unit) = unit {
            self.set("occurred_at", format!("{name}{}", unit.suffix), "guess: unit from recent rows");
        } else {
            self.set("occurred_at", "", &format!("no row shows the unit; you can set \"{name}::epoch_ms\""));
        }
    }
}

/// Finds a column of this class in which a poller may record that it has sent the row.
fn published_column(table: &TableSample, class: TypeClass) -> Option<&TableColumn> {
    PUBLISHED.split(' ').find_map(|word| {
        let names = format!("{word}at {word}on {word}date {word}time date{word} {word} is{word} was{word}");
        find(table, &names, |column| column.class == class)
    })
}

/// Each of the [`PROPERTIES`] for which the table has a text column, with that column.
fn property_columns(table: &TableSample) -> Vec<(&'static str, &TableColumn)> {
    let column = |key: &str| find(table, &key.replace('_', ""), |column| column.class == TypeClass::Text);
    PROPERTIES.into_iter().filter_map(|key| Some((key, column(key)?))).collect()
}

fn due_column(table: &TableSample) -> Option<&TableColumn> {
    let named = table.columns.iter().filter(|column| column.looks_like_due_time());
    named.min_by_key(|column| !is_time_or_delay(column.class))
}

/// An `interval` has the class `Other`.
fn is_time_or_delay(class: TypeClass) -> bool {
    matches!(class, TypeClass::Time | TypeClass::Text | TypeClass::Other)
}

fn assign(table: &TableSample) -> Columns<Option<&TableColumn>> {
    let mut columns =
        Columns::from_fn(|role| find(table, synonyms(role), |column| fits(table, column, role)));
    columns.id = columns.id.or_else(|| table.columns.iter().find(|column| column.is_key));
    let mut documents = table.columns.iter().filter(|column| {
        matches!(column.class, TypeClass::Json | TypeClass::Bytes)
            && columns.headers.is_none_or(|headers| headers.name != column.name)
    });
    if let (None, Some(only), None) = (columns.payload, documents.next(), documents.next()) {
        columns.payload = Some(only);
    }
    columns.event_type = columns.event_type.or_else(|| other_type_column(table, &columns));
    columns
}

/// Finds an unassigned column whose name suggests some kind of type, such as `record_type`. Even a wrong guess is easier to
/// correct than one constant type for all events.
fn other_type_column<'a>(
    table: &'a TableSample,
    assigned: &Columns<Option<&TableColumn>>,
) -> Option<&'a TableColumn> {
    const TYPES: [&str; 7] = ["type", "kind", "class", "eventname", "eventkey", "eventcode", "operation"];
    const OTHER_SUBJECTS: [&str; 8] =
        ["content", "mime", "media", "encoding", "compression", "error", "exchange", "aggregate"];
    let has_any = |name: &str, words: &[&str]| words.iter().any(|word| name.contains(word));
    let candidates = table.columns.iter().filter(|column| {
        let name = comparable_name(column);
        matches!(column.class, TypeClass::Text | TypeClass::Integer)
            && (has_any(&name, &TYPES) || name == "action")
            && !has_any(&name, &OTHER_SUBJECTS)
            && Role::ALL
                .into_iter()
                .filter_map(|role| *assigned.get(role))
                .all(|used| used.name != column.name)
    });
    candidates.min_by_key(|column| {
        let name = comparable_name(column);
        // Beside `owner_id`, the column `owner_type` describes the owner and not the event.
        let is_reference = name
            .strip_suffix("type")
            .is_some_and(|subject| find(table, &format!("{subject}id"), |_| true).is_some());
        (!has_any(&name, &["event", "message"]), column.class != TypeClass::Text, is_reference)
    })
}

fn comparable_name(column: &TableColumn) -> String {
    column.name.to_lowercase().replace('_', "")
}

/// Finds the first of `names` that a suitable column has, ignoring case, underscores and a suffix such as `Utc`.
fn find<'a>(
    table: &'a TableSample,
    names: &str,
    suits: impl Fn(&TableColumn) -> bool,
) -> Option<&'a TableColumn> {
    names.split_whitespace().find_map(|wanted| {
        table.columns.iter().find(|column| {
            let name = comparable_name(column);
            matches!(name.strip_prefix(wanted), Some("" | "utc" | "ms" | "millis" | "unix" | "json"))
                && suits(column)
        })
    })
}

fn fits(table: &TableSample, column: &TableColumn, role: Role) -> bool {
    match (role, column.class) {
        // A nullable `message_id` is usually filled by a poller, and a numeric `event_id` may be a foreign key.
        (Role::Id, class) => {
            column.is_key || column.name.eq_ignore_ascii_case("id") || (column.not_null && !class.is_number())
        }
        (Role::EventType | Role::AggregateType, class) => {
            !matches!(class, TypeClass::Json | TypeClass::Bytes)
        }
        (Role::OccurredAt, class) => class == TypeClass::Time || class.is_number(),
        (Role::EventVersion | Role::AggregateSeq, class) => class == TypeClass::Integer,
        (Role::Headers, TypeClass::Json | TypeClass::Text | TypeClass::Bytes) => {
            let is_object = |value: &[u8]| {
                matches!(value.trim_ascii(), [b'{', ..] | b"null")
                    && serde_json::from_slice::<IgnoredAny>(value).is_ok()
            };
            values(table, column).all(|value| is_object(&value))
        }
        (_, class) => expected(role).is_none_or(|(classes, _)| classes.contains(&class)),
    }
}

/// Whether all sampled values are JSON. Without a sample, text is assumed to be JSON and `bytea` is not.
fn holds_json(table: &TableSample, column: &TableColumn) -> bool {
    let mut values = values(table, column).peekable();
    (values.peek().is_some() || column.class == TypeClass::Text)
        && values.all(|value| serde_json::from_slice::<IgnoredAny>(&value).is_ok())
}

/// The sampled values that are not NULL, with `bytea` decoded.
fn values(table: &TableSample, column: &TableColumn) -> impl Iterator<Item = Vec<u8>> {
    let index = table.columns.iter().position(|other| other.name == column.name);
    table.rows.iter().filter_map(move |row| {
        let printed = row[index?].as_ref()?;
        if column.class == TypeClass::Bytes {
            hex::decode(printed.get(2..)?).ok()
        } else {
            Some(printed.clone())
        }
    })
}
