//! Compares the fixes that `doctor` prints with those in `docs/doctor.md`.
//!
//! Only the `postrider` commands are compared, because the wrong one of those can lose events. The SQL in a printed fix
//! names the user's objects, so the page can only outline it.

use anyhow::{Context as _, Result, ensure};

pub(super) fn manual() -> Result<String> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/doctor.md");
    std::fs::read_to_string(path).context("read the manual")
}

/// Checks that the printed steps run the same `postrider` commands, in the same order, as one of the documented fixes of
/// the finding. The page gives each alternative fix a sentence of its own.
pub(super) fn compare(manual: &str, number: &str, printed: &[String]) -> Result<()> {
    let row = manual.lines().find(|row| row.starts_with(&format!("| `{number}`")));
    let documented = row.and_then(|row| row.rsplit('|').nth(1)).context("find the documented fix")?;
    let expected = subcommands(printed.iter().map(String::as_str));
    let matches = |sentence: &str| subcommands(sentence.split('`').skip(1).step_by(2)) == expected;
    ensure!(
        documented.trim().split(". ").any(matches),
        "for {number}, doctor prints {printed:?}, but the manual says:{documented}"
    );
    Ok(())
}

/// Returns the `postrider` commands among the steps, without their options.
fn subcommands<'a>(steps: impl Iterator<Item = &'a str>) -> Vec<Vec<&'a str>> {
    let is_option = |word: &&str| word.starts_with("--") || word.contains('=');
    let name =
        |args: &'a str| args.split(' ').skip_while(is_option).take_while(|word| !is_option(word)).collect();
    steps.filter_map(|step| step.strip_prefix("postrider ")).map(name).collect()
}

#[test]
fn a_different_or_additional_command_is_a_mismatch() {
    let agrees = |fix: &str| {
        let printed = ["drop publication a".to_owned(), "postrider recover --wait 5".to_owned()];
        compare(&format!("| `PR-022` | key | {fix} |"), "PR-022", &printed).is_ok()
    };
    assert!(agrees("[`postrider recover`](recovery.md). Without a slot, `postrider init`."));
    assert!(!agrees("`postrider slot drop`, `postrider slot create`"));
    assert!(!agrees("`postrider slot drop`, then `postrider recover`"));
    assert!(!agrees("Drop the slot."));
}
