//! Checks of the other languages' libraries that need only Rust, so that plain `cargo test` runs them.

/// The libraries cannot share the statement. A Go module cannot include a file from outside, and a function in `sql/`
/// would be missing in the schemas of earlier releases.
#[test]
fn all_libraries_reset_the_same_tables() {
    let statements = [
        include_str!("../clients/python/postrider/_testing.py"),
        include_str!("../clients/node/src/testing.ts"),
        include_str!("../clients/go/postridertest/postridertest.go"),
        include_str!("../clients/java/src/main/java/postrider/Testing.java"),
    ]
    .map(|source| {
        let start = source.find("if to_regclass('postrider.outbox')").expect("the statement's start");
        let is_sql =
            |line: &&str| line.ends_with(" then") || line.starts_with("delete ") || *line == "end if;";
        source[start..].lines().map(str::trim).take_while(is_sql).collect::<Vec<_>>()
    });
    assert!(statements.iter().all(|statement| *statement == statements[0]), "{statements:?}");
}
