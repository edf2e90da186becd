//! Every session setting of the server is either pinned or deliberately left alone.

use anyhow::Result;
use postrider_postgres::{LEFT_SETTINGS, pinned_settings};

use crate::support::TestEnv;

/// Fails when a new server version adds a setting that has not been reviewed.
pub(crate) async fn assert_all_reviewed(env: &TestEnv) -> Result<()> {
    let query = "select name, category from pg_settings where context in ('user', 'superuser')";
    let settings = env.sql.query(query, &[]).await?;
    assert!(settings.len() > 100, "{}", settings.len());
    let pinned: Vec<&str> = pinned_settings().collect();
    let mut undecided = Vec::new();
    for row in &settings {
        let (name, category): (&str, &str) = (row.get(0), row.get(1));
        let is_left =
            LEFT_SETTINGS.iter().any(|(left, _)| name.starts_with(left) || category.starts_with(left));
        if !is_left && !pinned.contains(&name) {
            undecided.push(format!("{name} ({category})"));
        }
    }
    assert!(undecided.is_empty(), "not listed in session_settings.rs: {undecided:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_setting_is_pinned_or_left() -> Result<()> {
    assert_all_reviewed(&TestEnv::empty("settings").await?).await
}
