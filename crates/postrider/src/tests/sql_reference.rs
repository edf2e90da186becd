//! Checks `docs/sql.md` against the function definitions in `sql/`.

use std::collections::BTreeMap;

use super::pages;

const PAGE: &str = "sql.md";
const DEFINITION: &str = "\ncreate or replace function ";
const FENCE: &str = "```text\n";

/// Returns the signatures of all functions by name, as the page prints them. Overloads follow each other.
fn signatures() -> BTreeMap<String, String> {
    let mut signatures = BTreeMap::<String, String>::new();
    for entry in pages::path("../sql").read_dir().expect("list the SQL files") {
        let sql = std::fs::read_to_string(entry.expect("list an SQL file").path()).expect("read an SQL file");
        for definition in sql.split(DEFINITION).skip(1) {
            let lines = definition.lines().map(|line| line.split("--").next().unwrap_or_default());
            let words = lines.flat_map(str::split_whitespace).take_while(|word| *word != "language");
            let header = words.collect::<Vec<_>>().join(" ");
            let (name, rest) = header.split_once('(').expect("a parameter list");
            signatures.entry(name.to_owned()).or_default().push_str(&wrap(name, rest));
        }
    }
    signatures
}

/// Prints a signature on one line if it is short, and otherwise with one parameter on each line.
fn wrap(name: &str, rest: &str) -> String {
    let (parameters, result) = match rest.split_once(") returns ") {
        Some((parameters, result)) => (parameters.trim(), format!(" returns {result}")),
        None => (rest.strip_suffix(')').expect("the end of the parameters").trim(), String::new()),
    };
    let line = format!("{name}({parameters}){result}\n");
    if line.len() <= 100 {
        return line;
    }
    format!("{name}(\n    {}\n){result}\n", parameters.replace(", ", ",\n    "))
}

fn function_name(block: &str) -> &str {
    block.split('(').next().unwrap_or_default()
}

#[test]
fn documented_signatures_are_current() {
    let (page, signatures) = (pages::read(PAGE), signatures());
    let mut parts = page.split(FENCE);
    let mut expected = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (block, after) = part.split_once("```").expect("the end of the block");
        let signature =
            signatures.get(function_name(block)).unwrap_or_else(|| panic!("no such function: {block}"));
        expected.extend([FENCE, signature, "```", after]);
    }
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(pages::path(PAGE), expected).expect("write the page");
    } else {
        assert!(
            page == expected,
            "regenerate {PAGE} with: UPDATE_GOLDEN=1 cargo test -p postrider --bin postrider reference"
        );
    }
}

#[test]
fn every_function_that_the_manual_calls_is_documented() {
    let page = pages::read(PAGE);
    let documented: Vec<_> = page.split(FENCE).skip(1).map(function_name).collect();
    let entries = pages::path(".").read_dir().expect("list the pages");
    let manual: String =
        entries.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path()).ok()).collect();
    let is_missing =
        |name: &String| manual.contains(&format!("{name}(")) && !documented.contains(&name.as_str());
    let missing: Vec<_> = signatures().into_keys().filter(is_missing).collect();
    assert!(missing.is_empty(), "add to docs/{PAGE}: {missing:?}");
}
