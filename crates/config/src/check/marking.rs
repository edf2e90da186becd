//! Validates the keys that say how a published row is marked.

use anyhow::{Result, ensure};
use postrider_relay::EpochUnit;

use crate::Outbox;

/// Returns an error for the first rule that is violated.
pub(super) fn check(outbox: &Outbox) -> Result<()> {
    let Outbox { published_at: column, published_value: published, unpublished_values: unpublished, .. } =
        outbox;
    ensure!(
        !outbox.delete_published || column.is_empty(),
        "use outbox.delete_published with outbox.published_at: a row is either deleted or marked, so remove one of them"
    );
    let mut written = vec![EpochUnit::split(column).0.to_owned()];
    for mark in outbox.further_marks() {
        ensure!(!column.is_empty(), "use outbox.published_also: it needs outbox.published_at");
        ensure!(
            !written.contains(&mark.column),
            "read outbox.published_also: the column {} is set twice",
            mark.column
        );
        written.push(mark.column);
    }
    ensure!(
        !(unpublished.first().is_some_and(|value| value.starts_with('['))
            && unpublished.last().is_some_and(|value| value.ends_with(']'))),
        "read outbox.unpublished_values: in a variable or with --set, a list has no brackets or quotes, as in new,claimed"
    );
    if published.is_empty() && unpublished.is_empty() {
        return Ok(());
    }
    ensure!(
        !column.is_empty() && !published.is_empty() && !unpublished.is_empty(),
        "read the settings of the status column: it needs outbox.published_at, outbox.published_value and \
         outbox.unpublished_values; postrider config --from-table proposes them"
    );
    ensure!(
        !unpublished.contains(published),
        "read outbox.unpublished_values: {published:?} is also outbox.published_value, so no row would ever be finished"
    );
    ensure!(
        !published.eq_ignore_ascii_case("null"),
        "read outbox.published_value: it cannot be NULL; name the value that your poller writes"
    );
    ensure!(
        outbox.filtered().all(|filtered| filtered != column),
        "use outbox.only on the status column {column}: outbox.unpublished_values selects the rows that still have to be \
         sent, so remove that filter"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use postrider_postgres::Marking;

    use crate::{Config, Sources};

    fn load(settings: &str) -> Result<Config, String> {
        let set = settings.split(' ').map(|setting| format!("outbox.{setting}")).collect();
        Sources { set, ..Sources::default() }.load().map(|loaded| loaded.config).map_err(|error| error.0)
    }

    #[test]
    fn a_status_column_has_a_value_to_write_and_values_to_send() {
        let config = load("published_at=state published_value=2 unpublished_values=0,NULL").expect("load");
        let (column, published) = ("state".to_owned(), "2".to_owned());
        let expected = Marking::Status { column, published, unpublished: vec![Some("0".to_owned()), None] };
        assert_eq!(config.outbox.marking(), Some(expected));
    }

    #[test]
    fn only_an_unquoted_equals_sign_looks_like_several_assignments() {
        let mut outbox = load("published_at=s").expect("load").outbox;
        for (item, warnings) in
            [("a=null, b=CURRENT_TIMESTAMP", 1), ("a='x', b='y'", 1), ("a='it''s b=c'", 0), ("a=b", 0)]
        {
            outbox.published_also = vec![item.to_owned()];
            assert_eq!(outbox.joined_marks().count(), warnings, "{item}");
        }
    }

    #[test]
    fn contradictory_or_incomplete_settings_are_refused() {
        for (settings, expected) in [
            ("published_at=s published_value=sent", "it needs outbox.published_at"),
            ("published_value=sent unpublished_values=new", "it needs outbox.published_at"),
            (
                "published_at=s published_value=sent unpublished_values=new,sent",
                "no row would ever be finished",
            ),
            ("published_at=s published_value=null unpublished_values=new", "cannot be NULL"),
            ("published_at=s published_value=sent unpublished_values=new only=s=new", "remove that filter"),
            ("published_at=s delete_published=true", "either deleted or marked"),
            ("published_also=at=now()", "it needs outbox.published_at"),
            ("published_at=s published_also=s=null", "set twice"),
            ("published_at=s published_also=tries=tries+1", "cannot be an expression"),
            ("published_at=s published_also=at::epoch_ms=1", "only now()"),
            (r#"published_at=s published_value=sent unpublished_values=["new","claimed"]"#, "no brackets"),
            ("only=s!=sent", "only for equality"),
            ("only=tries<=3", "only for equality"),
            ("only=s<>sent", "only for equality"),
        ] {
            let error = load(settings).expect_err(settings);
            assert!(error.contains(expected), "{settings}: {error}");
        }
    }
}
