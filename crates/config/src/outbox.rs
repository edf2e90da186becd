//! The `[outbox]` section, and the per-table routes of `rabbitmq.routes`.

use std::str::FromStr;

use postrider_postgres::{FurtherMark, MarkValue, Marking, TableName};
use postrider_relay::{Columns, EpochUnit, Extra, ExtraPlace, Role, Source, Template};
use serde::Deserialize;

/// The `[outbox]` section.
#[derive(Clone, Debug, Deserialize)]
pub struct Outbox {
    #[serde(deserialize_with = "super::parse_each")]
    pub table: Vec<TableName>,
    /// The configured name of each standard column.
    #[serde(flatten)]
    pub names: Columns<String>,
    #[serde(deserialize_with = "super::parse_each")]
    pub(crate) defaults: Vec<ColumnDefault>,
    pub ordered: bool,
    pub(crate) extra: Vec<Extra>,
    pub only: Vec<String>,
    pub due: String,
    pub(super) published_at: String,
    pub(super) published_value: String,
    pub(super) unpublished_values: Vec<String>,
    pub(super) published_also: Vec<String>,
    pub(super) delete_published: bool,
    pub message_prefix: String,
    /// The setting that selects a framework's table layout, such as `outbox.preset = cap`.
    #[serde(skip)]
    pub layout: Option<String>,
    /// The column and the text of that preset's own `outbox.only`.
    #[serde(skip)]
    pub(crate) framework_filter: Option<(String, String)>,
}

impl Outbox {
    /// Removes SQL quoting from all column settings and applies `ordered = false`.
    pub(super) fn normalize(&mut self) {
        self.names = self.names.map(|name| unquote(name));
        self.due = unquote(&self.due);
        self.published_at = unquote(&self.published_at);
        self.only = self.filters().map(|(column, text)| format!("{}={text}", unquote(column))).collect();
        for Extra { column, place, .. } in &mut self.extra {
            *column = unquote(column).into();
            // The destination's name defaults to the column as it was written.
            match place {
                ExtraPlace::Header(name) => *name = unquote(name).into(),
                ExtraPlace::Envelope(name) => *name = unquote(name).into(),
                ExtraPlace::Template => {}
            }
        }
        if !self.ordered {
            self.names.aggregate_id.clone_from(&self.names.id);
            self.defaults.insert(0, ColumnDefault { role: Role::AggregateType, value: "event".into() });
        }
    }

    /// Returns the name and default of each standard column. The last default for a column wins.
    pub fn columns(&self) -> Columns {
        Columns::from_fn(|role| Source {
            column: self.names.get(role).as_str().into(),
            default: self.defaults.iter().rfind(|item| item.role == role).map(|item| item.value.clone()),
        })
    }

    /// Returns the additional columns to read: those of `extra`, `only` and `due`, in that order.
    pub(crate) fn extras(&self) -> Vec<Extra> {
        let required =
            |column: &str| Extra { column: column.into(), required: true, place: ExtraPlace::Template };
        let due = self.due_column();
        self.extra.iter().cloned().chain(self.filtered().chain(due).map(required)).collect()
    }

    /// Returns the row filters as pairs of an index into [`Outbox::extras`] and the required value.
    pub(crate) fn only(&self) -> Vec<(usize, Box<str>)> {
        let first = self.extra.len();
        self.filters().enumerate().map(|(at, (_, text))| (first + at, text.into())).collect()
    }

    /// Returns the column that `due` names, if any.
    pub(crate) fn due_column(&self) -> Option<&str> {
        Some(&*self.due).filter(|column| !matches!(*column, "" | "none"))
    }

    /// Returns the index of the `due` column in [`Outbox::extras`].
    pub(crate) fn due(&self) -> Option<usize> {
        self.due_column().map(|_| self.extra.len() + self.only.len())
    }

    /// Returns what the relay does to a row after delivery.
    pub fn marking(&self) -> Option<Marking> {
        if self.published_at.is_empty() {
            return self.delete_published.then_some(Marking::Delete);
        }
        if self.published_value.is_empty() {
            return Some(Marking::Fill(self.published_at.clone()));
        }
        let value = |text: &String| (!text.eq_ignore_ascii_case("null")).then(|| text.clone());
        Some(Marking::Status {
            column: self.published_at.clone(),
            published: self.published_value.clone(),
            unpublished: self.unpublished_values.iter().map(value).collect(),
        })
    }

    /// Returns the items of `published_also`, whose syntax the loader has checked.
    pub(crate) fn further_marks(&self) -> Vec<FurtherMark> {
        self.published_also.iter().filter_map(|text| further_mark(text).ok()).collect()
    }

    /// Returns a warning and advice for each item of `published_also` that is probably a list of assignments.
    pub fn joined_marks(&self) -> impl Iterator<Item = (String, &'static str)> {
        self.published_also.iter().filter_map(|item| {
            let (column, value) = item.split_once('=')?;
            let is_joined = value.split('\'').step_by(2).any(|unquoted| unquoted.contains('='));
            let what = format!(
                "outbox.published_also sets the column {:?} to the text {:?}",
                column.trim(),
                value.trim()
            );
            is_joined.then_some((
                what,
                "write one item for each column, or put a constant with = in single quotes",
            ))
        })
    }

    /// Returns the names of the columns in `only`.
    pub fn filtered(&self) -> impl Iterator<Item = &str> {
        self.filters().map(|(column, _)| column)
    }

    /// Returns the column and the text of each item of `only`.
    pub fn filters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.only.iter().filter_map(|text| text.split_once('=')).map(|(column, text)| (column.trim(), text))
    }
}

/// Parses an item of `outbox.published_also`. Single quotes make any text a constant.
pub(crate) fn further_mark(text: &str) -> Result<FurtherMark, String> {
    let (setting, text) = text.split_once('=').ok_or("it has no =")?;
    let (setting, text) = (unquote(setting.trim()), text.trim());
    let (column, unit) = EpochUnit::split(&setting);
    let quoted = text.strip_prefix('\'').and_then(|text| text.strip_suffix('\''));
    let value = match (&*text.to_lowercase(), quoted) {
        _ if column.is_empty() => return Err("it names no column".to_owned()),
        ("now()" | "now" | "current_timestamp", _) => MarkValue::Now(unit),
        _ if unit.is_some() => return Err("only now() can have a unit".to_owned()),
        ("null", _) => MarkValue::Null,
        (_, Some(text)) => MarkValue::Constant(text.replace("''", "'")),
        _ if text.is_empty() || text.contains(['(', '+', '|']) => {
            return Err("the value cannot be an expression; put a constant in single quotes".to_owned());
        }
        _ => MarkValue::Constant(text.to_owned()),
    };
    Ok(FurtherMark { column: column.to_owned(), value })
}

/// Turns a setting such as `"Content"->>'id'` into `Content->>id`. Case is significant with or without quotes.
pub(crate) fn unquote(setting: &str) -> String {
    let step = |step: &str| {
        let (arrow, name) = step.split_at(usize::from(step.starts_with('>')));
        let inner = |quote: &str| {
            Some(name.strip_prefix(quote)?.strip_suffix(quote)?.replace(&quote.repeat(2), quote))
        };
        arrow.to_owned() + inner("\"").or_else(|| inner("'")).as_deref().unwrap_or(name)
    };
    let (paths, unit) = EpochUnit::split(setting);
    let paths = paths.split('|').map(|path| path.split("->").map(step).collect::<Vec<_>>().join("->"));
    paths.collect::<Vec<_>>().join("|") + unit.map_or("", |unit| unit.suffix)
}

/// An item of `outbox.defaults`, written `KEY=TEXT`.
#[derive(Clone, Debug)]
pub(crate) struct ColumnDefault {
    role: Role,
    value: Box<str>,
}

impl FromStr for ColumnDefault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = text.split_once('=').ok_or("it has no =")?;
        let role = Role::named(key.trim()).ok_or_else(|| {
            format!("{:?} is unknown; the keys are {}", key.trim(), Role::ALL.map(Role::as_str).join(", "))
        })?;
        if role == Role::Id {
            return Err("an id has no default, because consumers treat equal ids as duplicates".to_owned());
        }
        Ok(Self { role, value: value.into() })
    }
}

/// An item of `rabbitmq.routes`, written `TABLE EXCHANGE [ROUTING_KEY]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRoute {
    pub(crate) table: TableName,
    /// `None` uses `rabbitmq.exchange`.
    pub(crate) exchange: Option<Template>,
    pub(crate) routing_key: Option<Template>,
}

impl FromStr for TableRoute {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = text.split_whitespace();
        let (Some(table), Some(exchange), routing_key, None) =
            (words.next(), words.next(), words.next(), words.next())
        else {
            return Err("it is not two or three words".to_owned());
        };
        let template = |text: &str| text.parse().map_err(|error| format!("{error}"));
        Ok(TableRoute {
            table: table.parse().map_err(|error| format!("{error}"))?,
            exchange: if exchange == "-" { None } else { Some(template(exchange)?) },
            routing_key: routing_key.map(template).transpose()?,
        })
    }
}
