//! Generated shell completions and manual pages.

use std::fs;

use crate::support::postrider;

#[test]
fn completions_and_manual_pages_are_generated() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        // These commands must not read the configuration.
        let done = postrider(&[("POSTRIDER_CONFIG", "/nonexistent")], &["completions", shell]);
        let script = String::from_utf8(done.stdout).expect("text");
        assert!(done.status.success() && script.contains("quarantine"), "{shell}: {script}");
    }
    let parent = tempfile::tempdir().expect("create a folder");
    let folder = parent.path().join("man");
    let done = postrider(&[], &["man", folder.to_str().expect("UTF-8")]);
    assert!(done.status.success(), "{done:?}");
    let page =
        |name: &str| fs::read_to_string(folder.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
    let first = page("postrider.1");
    for phrase in
        ["postrider\\-quarantine(1)", "rabbitmq.exchange", "EXIT STATUS", "POSTRIDER_<SECTION>_<KEY>"]
    {
        assert!(first.contains(phrase), "{phrase} in {first}");
    }
    assert!(page("postrider-slot-advance.1").contains("\\-\\-to"));
}
