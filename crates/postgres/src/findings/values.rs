//! Finds configured values that a column's type cannot hold. The checks read only the catalog.

use postrider_relay::{filter_can_match, filter_matches};

use crate::connect::admin::Admin;
use crate::error::{Error, FatalProblem, Reason};
use crate::marking::row::mark::Mark;
use crate::outbox_table::Outbox;
use crate::outbox_table::column_type::{TypeClass, enum_labels};
use crate::source;
use crate::sql::target::{MarkValue, Marking, RelayTarget};

/// Fails if `outbox.only` can match no row of any table, so that every event would be ignored.
pub async fn check_filter_values(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    if target.filter_values().next().is_none() {
        return Ok(());
    }
    let mut first = None;
    for outbox in describe(admin, target).await? {
        match impossible_filter(admin, target, &outbox).await? {
            Some(problem) => first = first.or(Some(problem)),
            None => return Ok(()),
        }
    }
    first.map_or(Ok(()), |problem| Err(problem.into()))
}

async fn impossible_filter(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
) -> Result<Option<FatalProblem>, Error> {
    for (name, text) in target.filter_values() {
        let Some(type_id) = outbox.find_column(name).map(|column| column.type_id) else { continue };
        let labels = enum_labels(admin, type_id).await?;
        let can_match = |text: &str| {
            if labels.is_empty() {
                return filter_can_match(type_id, text);
            }
            let mut values = labels.iter().map(|label| Some(label.as_str())).chain([None]);
            values.any(|value| filter_matches(type_id, value, text))
        };
        if !target.filter_values().any(|(other, text)| other == name && can_match(text)) {
            let what =
                format!("outbox.only would ignore every event, because no row can match {name}={text}");
            let why = format!(
                "the column {name:?} of {} holds {}; to accept several values, write one filter for each",
                outbox.name,
                possible_values(type_id, &labels)
            );
            return Ok(Some(FatalProblem::new(Reason::MissingColumn, what, why)));
        }
    }
    Ok(None)
}

/// Fails if a status column cannot hold `outbox.published_value` or one of `outbox.unpublished_values`.
pub async fn check_status_values(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let Some(Marking::Status { column, published, unpublished }) = &target.marking else { return Ok(()) };
    for outbox in describe(admin, target).await? {
        let Some(type_id) = outbox.find_column(column).map(|column| column.type_id) else { continue };
        let labels = enum_labels(admin, type_id).await?;
        let unpublished = unpublished.iter().flatten().map(|value| ("unpublished_values", value));
        let mut values = [("published_value", published)].into_iter().chain(unpublished);
        if let Some((key, value)) = values.find(|(_, value)| !can_hold(type_id, &labels, value)) {
            let what = format!("outbox.{key} has the value {value:?}, which no row can have");
            let why = format!(
                "the column {column:?} of {} holds {}",
                outbox.name,
                possible_values(type_id, &labels)
            );
            return Err(FatalProblem::new(Reason::MissingColumn, what, why).into());
        }
    }
    Ok(())
}

/// Fails if a column of `outbox.published_also` cannot hold its value.
pub async fn check_further_marks(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let Some(marking) = target.marking.as_ref().filter(|_| !target.further_marks.is_empty()) else {
        return Ok(());
    };
    for outbox in describe(admin, target).await? {
        Mark::find(&outbox, marking)?.with_further(&outbox, &target.further_marks)?;
        for mark in &target.further_marks {
            let (MarkValue::Constant(value), Some(column)) = (&mark.value, outbox.find_column(&mark.column))
            else {
                continue;
            };
            let labels = enum_labels(admin, column.type_id).await?;
            if !can_hold(column.type_id, &labels, value) {
                let what = format!("outbox.published_also has the value {value:?}, which no row can have");
                let why = format!(
                    "the column {:?} of {} holds {}",
                    column.name,
                    outbox.name,
                    possible_values(column.type_id, &labels)
                );
                return Err(FatalProblem::new(Reason::MissingColumn, what, why).into());
            }
        }
    }
    Ok(())
}

fn can_hold(type_id: u32, labels: &[String], value: &String) -> bool {
    match TypeClass::of(type_id) {
        TypeClass::Integer => value.parse::<i64>().is_ok(),
        TypeClass::Decimal => value.parse::<f64>().is_ok(),
        TypeClass::Bool => filter_can_match(type_id, value),
        _ => labels.is_empty() || labels.contains(value),
    }
}

/// Describes the tables that exist, without reading them.
async fn describe(admin: &Admin, target: &RelayTarget) -> Result<Vec<Outbox>, Error> {
    let mut outboxes = Vec::new();
    for name in target.tables() {
        outboxes.extend(source::describe_outbox(admin, name, &target.mapping).await?);
    }
    Ok(outboxes)
}

fn possible_values(type_id: u32, labels: &[String]) -> String {
    match TypeClass::of(type_id) {
        TypeClass::Bool => "true or false".to_owned(),
        TypeClass::Integer | TypeClass::Decimal => "a number".to_owned(),
        _ => format!("one of {}", labels.join(", ")),
    }
}
