//! Runs the claim at the top of `docs/inbox.md` as printed, with a driver that binds every parameter as text.

use std::process::Command;

use anyhow::{Context as _, Result};
use testenv::install::Tool;
use tokio::task::spawn_blocking;

use crate::env::TestEnv;
use crate::project::{read_page, run};

/// Debian's Ruby, which may not be the first on `PATH`.
const RUBY: &str = "/usr/bin/ruby";

/// Handles the variable `body` once. The arguments are the database's URL and the manual's four statements.
const CONSUMER: &str = r#"
url, start, claim, work, commit = ARGV
database = PG.connect(url)
database.exec(start)
database.exec(work) if database.exec_params(claim, [body.unpack1("H*")]).getvalue(0, 0) == "process"
database.exec(commit)
"#;

#[tokio::test]
pub(crate) async fn the_first_claim_of_the_manual_accepts_any_body_from_ruby() -> Result<()> {
    spawn_blocking(|| Tool::RUBY.require()).await??;
    let manual = read_page("../../docs/inbox.md")?;
    let statements = manual.split("```").nth(1).and_then(|block| block.strip_prefix("sql\n"));
    let statements = statements.context("find the manual's first example")?;
    let env = TestEnv::new().await?;
    let bodies: [&[u8]; 5] = [br#"{"a": "12\" pipe"}"#, br#"{"a": "C:\\"}"#, br"\x41", b"\0\xff", b""];
    for (number, body) in (1..).zip(bodies) {
        let program = format!("body = {body:?}.pack('C*'){CONSUMER}");
        for _ in 0..2 {
            let mut ruby = Command::new(RUBY);
            ruby.args(["-rpg", "-e", &program, &env.database_url()]);
            ruby.args(statements.lines());
            run(ruby).await?;
        }
        assert_eq!(env.number("select counter from report").await?, number);
        // A library that takes over must compute the same hash.
        let compare = "delete from postrider.inbox returning content_sha256 = sha256($1)";
        assert!(env.admin.query_one(compare, &[&body]).await?.get::<_, bool>(0), "{body:?}");
    }
    Ok(())
}
