//! `cargo xtask picture`: takes the documentation's screenshot of the status page.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;
use testenv::Browser;
use testenv::consumer::Consumer;
use testenv::install;
use testenv::writer::{Load, Writer};
use tokio::time::sleep;
use xtask::workspace;
use xtask_demo::Fixture;

const PICTURE: &str = "docs/status-page.webp";
/// Long enough to fill most of the charts' first minute.
const WORK: Duration = Duration::from_secs(45);

/// An event for an exchange without bindings, so that the page has a problem to show.
const TROUBLE: &str = "
    insert into postrider.outbox (aggregate_type, aggregate_id, event_type, exchange)
    values ('invoice', '42', 'issued', 'amq.topic')";

/// Runs the relay under load and saves the screenshot.
pub(crate) async fn take(root: &Path) -> Result<()> {
    let servers = install::available_servers()?;
    let fixture = Fixture::new(&workspace::build_relay(root)?, servers, testenv::Source::Wal).await?;
    let _consumer = Consumer::start(&fixture.queue).await?;
    let relay = fixture.start_relay().await?;
    let load = Load { transactions_per_second: Some(300.0), ..Load::default() };
    let mut writer = Writer::start(&fixture.shop_url, &load);
    fixture.admin().await?.batch_execute(TROUBLE).await.context("write an undeliverable event")?;
    sleep(WORK).await;

    let browser = Browser::start().await?;
    let mut size = json!({"width": 1100, "height": 800, "deviceScaleFactor": 1.5, "mobile": false});
    browser.devtools("Emulation.setDeviceMetricsOverride", &size).await?;
    browser.open(&format!("http://{}/", relay.http_address().await?)).await?;
    size["height"] = browser.run("return document.documentElement.scrollHeight").await?;
    browser.devtools("Emulation.setDeviceMetricsOverride", &size).await?;
    let picture = browser.picture("webp").await?;
    writer.stop().await?;
    let path = root.join(PICTURE);
    std::fs::create_dir_all(path.parent().context("find the picture's folder")?)
        .context("create a folder")?;
    std::fs::write(&path, &picture).with_context(|| format!("write {}", path.display()))?;
    println!("{PICTURE}: {} bytes", picture.len());
    Ok(())
}
