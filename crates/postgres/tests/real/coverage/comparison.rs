//! The steps of `check_coverage` that only compute values. The cases need no outbox table, so their OIDs are made up.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::installed;
use crate::support::TestEnv;

/// The arguments of `compare_coverage` and its results. An observation is a list of the words of [`relation`].
struct Case {
    name: &'static str,
    modes: &'static [&'static str],
    recorded: Option<&'static str>,
    observed: &'static str,
    tables: &'static [&'static str],
    resumed: &'static str,
    still_captured: &'static str,
    is_intact: bool,
    /// Each relation that may have a gap, and the transaction with which that gap would begin.
    suspects: &'static [(&'static str, i64)],
    departed: &'static str,
    /// The observation to record, if it is not `observed`.
    to_record: Option<&'static str>,
}

const CHECKPOINT: i64 = 700;

const DEFAULT: Case = Case {
    name: "",
    modes: &["read", "record", "stream"],
    recorded: Some("orders"),
    observed: "orders",
    tables: &["orders"],
    resumed: "",
    still_captured: "",
    is_intact: false,
    suspects: &[],
    departed: "",
    to_record: None,
};

const CASES: &[Case] = &[
    Case { name: "nothing has changed", is_intact: true, ..DEFAULT },
    Case { name: "there is no record", recorded: None, suspects: &[("orders", 0)], ..DEFAULT },
    Case {
        name: "a link has changed",
        observed: "relinked_orders",
        suspects: &[("orders", CHECKPOINT)],
        ..DEFAULT
    },
    Case {
        name: "a problem appears",
        observed: "unlogged_orders",
        suspects: &[("orders", CHECKPOINT)],
        ..DEFAULT
    },
    Case {
        name: "a problem lasts",
        recorded: Some("unlogged_orders"),
        observed: "unlogged_orders",
        suspects: &[("orders", CHECKPOINT)],
        ..DEFAULT
    },
    Case {
        name: "a problem ends",
        recorded: Some("unlogged_orders"),
        suspects: &[("orders", CHECKPOINT)],
        ..DEFAULT
    },
    Case {
        name: "a partition is attached",
        observed: "orders partition",
        suspects: &[("partition", 0)],
        ..DEFAULT
    },
    Case {
        name: "a partition is detached",
        recorded: Some("orders partition"),
        departed: "partition",
        ..DEFAULT
    },
    Case { name: "the table is dropped", observed: "", departed: "orders", ..DEFAULT },
    Case {
        name: "the table is replaced",
        observed: "new_orders",
        suspects: &[("new_orders", 0)],
        departed: "orders",
        ..DEFAULT
    },
    Case {
        name: "the table becomes a partition of its successor",
        observed: "attached_orders new_orders",
        suspects: &[("orders", CHECKPOINT), ("new_orders", 0)],
        departed: "orders",
        ..DEFAULT
    },
    Case {
        name: "the table is listed under a new name, and has lost a partition",
        recorded: Some("orders partition"),
        observed: "renamed_orders",
        tables: &["sales"],
        suspects: &[("renamed_orders", CHECKPOINT)],
        departed: "partition",
        ..DEFAULT
    },
    Case {
        name: "a table is added",
        observed: "orders invoices",
        tables: &["orders", "invoices"],
        suspects: &[("invoices", 0)],
        ..DEFAULT
    },
    Case {
        name: "a resumed table and its partitions are not suspects",
        recorded: Some("invoices"),
        observed: "orders partition invoices",
        tables: &["orders", "invoices"],
        resumed: "orders",
        ..DEFAULT
    },
    Case {
        name: "a command keeps an unlisted table",
        modes: &["read", "record"],
        recorded: Some("orders invoices"),
        to_record: Some("orders invoices"),
        ..DEFAULT
    },
    Case {
        name: "the relay removes an unlisted table",
        modes: &["stream"],
        recorded: Some("orders invoices"),
        departed: "invoices",
        ..DEFAULT
    },
    Case {
        name: "an unlisted table stays while it is captured",
        recorded: Some("orders invoices"),
        still_captured: "invoices",
        is_intact: true,
        to_record: Some("orders invoices"),
        ..DEFAULT
    },
    Case {
        name: "a captured table stays after a restore",
        recorded: None,
        still_captured: "invoices",
        suspects: &[("orders", 0)],
        to_record: Some("orders invoices"),
        ..DEFAULT
    },
];

/// Returns a relation's OID and its entry in an observation.
fn relation(word: &str) -> (u32, Value) {
    let (oid, root, table, link_xmin, problem) = match word {
        "orders" => (1, "1", "orders", "500", None),
        "relinked_orders" => (1, "1", "orders", "800", None),
        "unlogged_orders" => (1, "1", "orders", "500", Some("unlogged")),
        "renamed_orders" => (1, "1", "sales", "500", None),
        "attached_orders" => (1, "3", "orders", "800", None),
        "partition" => (2, "1", "orders", "500", None),
        "new_orders" => (3, "3", "orders", "800", None),
        "invoices" => (4, "4", "invoices", "500", None),
        _ => panic!("unknown relation {word}"),
    };
    let mut entry = json!({"table": table, "root": root, "links": [["member", root, link_xmin]]});
    if let Some(problem) = problem {
        entry["problem"] = problem.into();
    }
    (oid, entry)
}

fn observation(words: &str) -> Value {
    words.split_whitespace().map(relation).map(|(oid, entry)| (oid.to_string(), entry)).collect()
}

impl Case {
    fn expected(&self) -> Value {
        let suspects = self.suspects.iter().map(|(word, from)| {
            let (oid, entry) = relation(word);
            json!({"relation": oid, "table": entry["table"], "from": from})
        });
        let departed = self.departed.split_whitespace().map(relation);
        let departed = departed.map(|(oid, entry)| json!({"oid": oid, "table": entry["table"]}));
        json!({
            "is_intact": self.is_intact,
            "suspects": suspects.collect::<Value>(),
            "departed": departed.collect::<Value>(),
            "relations": observation(self.to_record.unwrap_or(self.observed)),
        })
    }

    fn call(&self, mode: &str) -> String {
        let recorded = self.recorded.map_or("null".to_owned(), |words| format!("'{}'", observation(words)));
        let (observed, still_captured) = (observation(self.observed), observation(self.still_captured));
        let resumed: Value = self.resumed.split_whitespace().map(|word| (word, relation(word).0)).collect();
        let tables = self.tables.join(",");
        format!(
            "compare_coverage({recorded}, '{observed}', '{{{tables}}}', '{resumed}', '{still_captured}',
                {CHECKPOINT}, '{mode}')"
        )
    }
}

async fn evaluate(env: &TestEnv, call: &str) -> Result<Value> {
    let query = format!("select to_jsonb(postrider.{call})::text");
    let row = env.sql.query_one(&query, &[]).await.with_context(|| format!("call {call}"))?;
    Ok(serde_json::from_str(row.get(0))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_comparison_finds_the_relations_that_may_have_a_gap() -> Result<()> {
    let env = installed("coverage_comparison").await?;
    for case in CASES {
        for mode in case.modes {
            assert_eq!(evaluate(&env, &case.call(mode)).await?, case.expected(), "{mode}: {}", case.name);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_from_elsewhere_is_not_compared() -> Result<()> {
    let env = installed("coverage_baseline").await?;
    let (relations, former) = (observation("orders"), json!([{"oid": 2}]));
    let tables = json!({"orders": {"state": "active"}});
    let record =
        json!({"cluster": "same", "home": "10", "relations": relations, "former": former, "tables": tables});
    let (none, open) = (json!([]), json!([{"cause": "table_added", "relation": 1, "from": 600}]));
    let widened = json!([{"cause": "trigger_changed", "from": 0}]);
    for (source, cluster, home, stored_gaps, is_valid, is_restored, gaps) in [
        ("wal", "same", 10, &open, true, false, &open),
        ("wal", "same", 11, &open, true, false, &open),
        ("wal", "other", 10, &open, false, false, &open),
        ("polling", "same", 10, &open, true, false, &open),
        ("polling", "same", 11, &open, false, true, &widened),
        ("polling", "other", 10, &open, false, true, &widened),
        ("polling", "other", 10, &none, false, true, &none),
    ] {
        let call = format!("coverage_baseline('{source}', '{record}', '{stored_gaps}', '{cluster}', {home})");
        let expected = json!({
            "relations": is_valid.then_some(&relations),
            "former": if is_valid { &former } else { &none },
            "life_cycles": tables,
            "gaps": gaps,
            "is_restored": is_restored,
        });
        assert_eq!(evaluate(&env, &call).await?, expected, "{call}");
    }
    Ok(())
}
