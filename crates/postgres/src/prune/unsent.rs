//! Recognizes the rows that the relays have passed, but that were neither sent nor given up.
//!
//! A row with a mark is finished, whoever has written that. Any other row is judged by what each relay of its table has
//! recorded: the filter with which it has run, and the rows about which nobody has decided.

use std::collections::{BTreeMap, BTreeSet};

use postrider_relay::{filter_matches, filter_spellings};

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::marking::history::History;
use crate::marking::row::key::{TableKey, has_receipts};
use crate::marking::row::mark::Mark;
use crate::marking::skipped::may_be_undecided;
use crate::outbox_table::{Outbox, TEXTS};
use crate::preflight::recorded_relays::{RecordedRelay, RecordedRelays};
use crate::preflight::source_kind::has_own_table;
use crate::sql::quote::{comma_list, literal, text_array};
use crate::sql::target::RelayTarget;

/// Every run reads the old rows that a filter leaves out again, so an operator has to delete them beyond this number.
const FILTERED_MAX: u64 = 100_000;

const NEVER: &str = "false";

/// SQL conditions on the row `o`. They are never NULL, and no row meets both.
#[derive(Clone, Default)]
pub(super) struct Unsent {
    /// The filter of every relay leaves the row out.
    pub(super) filtered: String,
    /// A relay selects the row, but may not have sent it, and nobody has given it up.
    pub(super) undecided: String,
    /// The other relays that may have such rows.
    undecided_relays: Vec<String>,
}

impl Unsent {
    pub(super) async fn read(admin: &Admin, target: &RelayTarget, outbox: &Outbox) -> Result<Self, Error> {
        let mark = target.marking.as_ref().map(|marking| Mark::find(outbox, marking)).transpose()?;
        let history = History::read(admin, target.slot()).await?.unwrap_or_default();
        // The running relay may not have the filter of this configuration yet.
        let mut own_filter = history.selection.as_ref().map_or(&target.filters, |it| &it.only).clone();
        own_filter.retain(|(column, _)| target.marked_columns().all(|marked| marked != column));
        let is_older = history.has_undecided_rows().then(|| may_be_undecided(target.slot(), outbox));
        let is_left_out = match &mark {
            Some(mark) => Some(lacks_mark(admin, target, outbox, mark, is_older).await?),
            None => is_older,
        };
        let mut finished: Vec<_> = mark.map(|mark| mark.is_marked).into_iter().collect();
        finished.extend(target.framework_filter.iter().map(|filter| is_completed(outbox, filter)));
        let is_open = format!("({}) is not true", any_of(&finished));
        let is_selected = matches(outbox, &own_filter);
        let mut undecided: Vec<_> =
            is_left_out.iter().map(|rows| format!("{is_open} and {is_selected} and {rows}")).collect();
        let (mut selected, mut undecided_relays) = (vec![is_selected], Vec::new());
        for relay in other_relays(admin, target).await? {
            if !relay.listed.contains(&outbox.name) {
                continue;
            }
            let history = History::read(admin, &relay.slot).await?.unwrap_or_default();
            // A relay that an early release has set up has not recorded its filter.
            let is_selected = matches(outbox, history.selection.as_ref().map_or(&own_filter, |it| &it.only));
            if history.has_undecided_rows() {
                undecided.push(format!("{is_selected} and {}", may_be_undecided(&relay.slot, outbox)));
                undecided_relays.push(relay.slot);
            }
            selected.push(is_selected);
        }
        let filtered = if own_filter.is_empty() {
            NEVER.to_owned()
        } else {
            format!("({is_open} and ({}) is not true)", any_of(&selected))
        };
        let undecided = if undecided.is_empty() {
            NEVER.to_owned()
        } else {
            format!("(({}) is true)", any_of(&undecided))
        };
        Ok(Self { filtered, undecided, undecided_relays })
    }

    /// Holds if either condition does.
    pub(super) fn condition(&self) -> String {
        format!("({} or {})", self.filtered, self.undecided)
    }

    /// Whether the table can have such rows at all.
    pub(super) fn is_possible(&self) -> bool {
        self.filtered != NEVER || self.undecided != NEVER
    }

    /// Says what an operator has to do about so many old rows of each kind. Filtered rows need no attention while they are few
    /// and keep no daily partition.
    pub(super) fn problems(&self, filtered: u64, undecided: u64, has_daily_partitions: bool) -> Vec<String> {
        let mut problems = Vec::new();
        if undecided > 0 {
            let others = if self.undecided_relays.is_empty() {
                String::new()
            } else {
                format!(", also with the configuration of the relay {}", comma_list(&self.undecided_relays))
            };
            problems.push(format!(
                "nobody has decided about rows that are unmarked, or older than a relay or its filter: send those that \
                 you need with postrider replay, and then run postrider init --existing skip{others}"
            ));
        }
        if filtered > 0 && has_daily_partitions {
            problems.push("rows that outbox.only leaves out keep their partitions: delete them".to_owned());
        } else if filtered > FILTERED_MAX {
            problems.push(format!(
                "outbox.only leaves out more than {FILTERED_MAX} of them, which every run has to read: delete them"
            ));
        }
        problems
    }
}

/// Returns the other relays of the database. The first query spares a single relay from reading the record of all its tables
/// once for each table.
async fn other_relays(admin: &Admin, target: &RelayTarget) -> Result<Vec<RecordedRelay>, Error> {
    let any_other = "select from postrider.relay where slot <> $1 limit 1";
    if !has_own_table(admin, "relay").await?
        || !admin.exists("read the recorded relays", Operation::Operate, any_other, &[target.slot()]).await?
    {
        return Ok(Vec::new());
    }
    let mut relays = RecordedRelays::read(admin, target).await?.relays;
    relays.retain(|relay| relay.slot != target.slot());
    Ok(relays)
}

/// Holds if the row `o` has no mark, and the relay is not going to write one. A status that is not listed does not say whether
/// the row was sent, so `is_older` decides about such a row.
async fn lacks_mark(
    admin: &Admin,
    target: &RelayTarget,
    outbox: &Outbox,
    mark: &Mark,
    is_older: Option<String>,
) -> Result<String, Error> {
    let key = if has_receipts(admin, "select").await? {
        TableKey::find(admin, target, outbox).await?
    } else {
        None
    };
    Ok(format!(
        "case when {} then not {} else {} end",
        mark.is_unmarked,
        key.map_or_else(|| NEVER.to_owned(), |key| key.is_tracked(target.slot())),
        is_older.as_deref().unwrap_or(NEVER)
    ))
}

/// Holds if a framework has finished the row `o`, which then no longer matches the filter of its preset.
fn is_completed(outbox: &Outbox, filter: &(String, String)) -> String {
    let (value, _) = printed(outbox, &filter.0);
    format!("{value} is not null and not {}", matches(outbox, std::slice::from_ref(filter)))
}

/// Holds if the row `o` matches the items of `outbox.only` now.
fn matches(outbox: &Outbox, filters: &[(String, String)]) -> String {
    let mut columns = BTreeMap::<&str, Vec<&str>>::new();
    for (column, wanted) in filters {
        columns.entry(column).or_default().push(wanted);
    }
    let terms = columns.into_iter().map(|(column, wanted)| {
        let (value, type_id) = printed(outbox, column);
        let is_match = |actual: Option<&str>| wanted.iter().any(|text| filter_matches(type_id, actual, text));
        let mut texts: BTreeSet<_> = wanted.iter().flat_map(|text| filter_spellings(text)).collect();
        texts.retain(|text| is_match(Some(text)));
        format!("coalesce(rtrim({value}) = any ({}), {})", text_array(texts), is_match(None))
    });
    format!("({})", terms.reduce(|all, term| format!("{all} and {term}")).as_deref().unwrap_or("true"))
}

/// An expression for the text of a column or JSON path of the row `o`, and the OID of the type by which it is compared.
fn printed(outbox: &Outbox, name: &str) -> (String, u32) {
    if let Some(column) = outbox.find_column(name) {
        return (column.printed(str::to_owned), column.type_id);
    }
    // `outbox` does not list the generated columns.
    let value = outbox.expression(name).unwrap_or_else(|| format!("(to_jsonb(o) ->> {})", literal(name)));
    (value, TEXTS[0])
}

fn any_of(terms: &[String]) -> String {
    if terms.is_empty() { NEVER.to_owned() } else { terms.join(" or ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox_table::Column;
    use crate::sql::target::TableName;

    #[test]
    fn a_filter_selects_only_the_spellings_of_the_columns_type() {
        for (type_id, wanted, expected) in [
            (16, "'Yes'", "'t']::text[]), false)"),
            (25, "yes", "(array['yes']::text[]), false)"),
            (23, "01", "(array['01', '1']::text[]), false)"),
            (1184, "", "(array['']::text[]), true)"),
        ] {
            let column = Column { name: "c".to_owned(), type_id, number: 1 };
            let outbox = Outbox::new(TableName::default_outbox(), 1, vec![column]);
            let condition = matches(&outbox, &[("c".to_owned(), wanted.to_owned())]);
            assert!(condition.contains(expected), "{condition}");
        }
    }

    #[test]
    fn filtered_rows_are_a_problem_only_if_they_are_many_or_keep_a_partition() {
        let problems =
            |filtered, is_partitioned| Unsent::default().problems(filtered, 0, is_partitioned).len();
        assert_eq!([problems(FILTERED_MAX, false), problems(0, true)], [0, 0]);
        assert_eq!([problems(FILTERED_MAX + 1, false), problems(1, true)], [1, 1]);
    }
}
