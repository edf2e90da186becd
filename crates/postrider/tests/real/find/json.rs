//! `--json` of the commands that otherwise print text or TOML.

use anyhow::Result;
use serde_json::{Value, json};

use crate::support::{TestEnv, expect};

#[tokio::test]
async fn config_init_and_recover_print_one_json_document() -> Result<()> {
    let env = TestEnv::new("json").await?;
    let run = async |args: &str| -> Result<Value> {
        Ok(serde_json::from_str(&expect(&env.admin, &format!("{args} --json"), 0).await?.0)?)
    };
    let config = run("config").await?;
    assert_eq!(config["postgres"]["slot"], env.name());
    assert_eq!(config["origins"]["postgres.slot"], "POSTRIDER_POSTGRES_SLOT");
    assert_eq!(run("config --example").await?["postgres"]["slot"], "postrider");
    assert_eq!(run("config --preset debezium").await?["outbox"]["event_type"], "type");
    assert_eq!(run("config --from-table postrider.outbox").await?["decisions"], json!([]));

    let report = run("init").await?;
    assert!(report["ok"] == true && report["objects"][0]["state"] == "present", "{report}");
    let report = run("recover").await?;
    assert!(report["ok"] == true && report["problem"].is_null(), "{report}");
    Ok(())
}
