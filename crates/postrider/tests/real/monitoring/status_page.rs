//! The HTML status page in a real browser.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use testenv::browser::{Browser, ENTER, TAB, Viewport};
use testenv::eventually;

use crate::support::{LIMIT, MARKER, RelayProcess, SECRETS, TestEnv};

/// Finds text whose contrast ratio is below WCAG 2.2 level AA: 4.5, or 3 for large text.
const LOW_CONTRAST: &str = "
    const channels = colour => colour.match(/[\\d.]+/g).map(Number);
    const light = colour => {
        const [r, g, b] = channels(colour).map(c => c / 255).map(c => c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4);
        return 0.2126 * r + 0.7152 * g + 0.0722 * b;
    };
    const behind = element => {
        while (element && channels(getComputedStyle(element).backgroundColor)[3] === 0) element = element.parentElement;
        return getComputedStyle(element || document.body).backgroundColor;
    };
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), faint = [];
    while (texts.nextNode()) {
        const element = texts.currentNode.parentElement, style = getComputedStyle(element);
        if (!texts.currentNode.data.trim() || !element.checkVisibility()) continue;
        const [a, b] = [light(style.color), light(behind(element))].sort((a, b) => b - a);
        const enough = parseFloat(style.fontSize) >= 24 ? 3 : 4.5;
        if ((a + 0.05) / (b + 0.05) < enough) faint.push([texts.currentNode.data, (a + 0.05) / (b + 0.05)]);
    }
    return faint;";

/// A browser that shows a relay's status page.
struct StatusPage {
    browser: Browser,
    screenshots: PathBuf,
}

impl StatusPage {
    async fn open(address: &str) -> Result<Self> {
        let browser = Browser::start().await?;
        browser.open(&format!("http://{address}/")).await?;
        let screenshots = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("page");
        std::fs::create_dir_all(&screenshots).context("create a folder for pictures")?;
        Ok(Self { browser, screenshots })
    }

    /// Waits until the visible text contains every phrase, and returns the text.
    async fn wait_text(&self, phrases: &[&str]) -> Result<String> {
        let mut last = String::new();
        let seen = eventually(format!("the page to say {phrases:?}"), LIMIT, async || {
            last = self.text("return document.body.innerText").await?;
            Ok(phrases.iter().all(|phrase| last.contains(phrase)).then(|| last.clone()))
        });
        let seen = seen.await;
        seen.with_context(|| format!("the page says:\n{last}"))
    }

    async fn text(&self, script: &str) -> Result<String> {
        let value = self.browser.run(script).await?;
        value.as_str().map(str::to_owned).with_context(|| format!("read a text, not {value}"))
    }

    async fn wait_refresh(&self) -> Result<()> {
        const TIME: &str = "return document.querySelector('header time').innerText";
        let before = self.text(TIME).await?;
        eventually(
            "the page to refresh",
            LIMIT,
            async || Ok((self.text(TIME).await? != before).then_some(())),
        )
        .await
    }

    /// Checks layout and contrast at this width in the light and dark schemes, and saves a screenshot of
    /// each.
    async fn expect_readable(&self, width: u32) -> Result<()> {
        for dark in [false, true] {
            let mut viewport = Viewport { width, height: 800, dark };
            self.browser.look(viewport).await?;
            let sizes = self
                .browser
                .run("const e = document.documentElement; return [e.scrollWidth, e.scrollHeight]")
                .await?;
            ensure!(sizes[0] == width, "fit {width} pixels: the page is {sizes} wide and high");
            let faint = self.browser.run(LOW_CONTRAST).await?;
            ensure!(faint == json!([]), "low contrast (dark: {dark}): {faint}");
            viewport.height = u32::try_from(sizes[1].as_u64().context("read the height")?)?;
            self.browser.look(viewport).await?;
            let name = format!("{width}-{}.png", if dark { "dark" } else { "light" });
            std::fs::write(self.screenshots.join(name), self.browser.picture("png").await?)
                .context("write a picture")?;
        }
        Ok(())
    }

    /// Presses Tab until the element that `selector` finds first has the focus.
    async fn tab_to(&self, selector: &str) -> Result<()> {
        let script = format!("return document.activeElement === document.querySelector('{selector}')");
        for _ in 0..20 {
            self.browser.press(TAB).await?;
            if self.browser.run(&script).await? == true {
                return Ok(());
            }
        }
        anyhow::bail!("reach {selector} with the keyboard");
    }

    /// Checks the page source, including hidden elements, for passwords and payloads.
    async fn expect_no_secrets(&self) -> Result<()> {
        let source = self.browser.source().await?;
        for secret in SECRETS {
            ensure!(!source.contains(secret), "keep {secret} off the page:\n{source}");
        }
        ensure!(source.contains("Effective configuration"), "expected the whole page:\n{source}");
        Ok(())
    }
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn page_shows_live_state_and_is_accessible() -> Result<()> {
        let env = TestEnv::new("page").await?;
        let mut relay = env.start_relay().await?;
        let address = relay.http_address().await?;
        let page = StatusPage::open(&address).await?;
        let browser = &page.browser;
        page.wait_text(&["Streaming", "0 since the start", "None.", "Empty.", "PostgreSQL", env.name()])
            .await?;
        browser.run("window.sameDocument = true").await?;

        // The page updates without a reload.
        let id = env.write_event().await?;
        env.wait_message(&id).await?;
        page.wait_text(&["1 since the start"]).await?;
        env.execute(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
                 values ('order', '1', '<b id=\"injected\">', '\"{MARKER}\"', '{{\"<i>\": [\"{MARKER}\"]}}')"
        ))
        .await?;
        let text = page.wait_text(&["bad_header", "An event of order/1 is in quarantine"]).await?;
        ensure!(!text.contains("event quarantined: "), "keep the log collapsed:\n{text}");
        ensure!(
            browser.run("return document.getElementById('injected')").await?.is_null(),
            "HTML was injected"
        );

        // The suggested commands work as printed.
        let commands =
            browser.run("return [...document.querySelectorAll('.command code')].map(code => code.innerText)");
        let commands: Vec<String> = serde_json::from_value(commands.await?)?;
        ensure!(commands.len() == 2, "expected two commands: {commands:?}");
        let args: Vec<&str> = commands[1].split(' ').skip(1).collect();
        let listed = env.admin.expect(&args).await?;
        ensure!(listed.contains("bad_header"), "list the event by {commands:?}: {listed}");

        // Focus and expanded sections survive a refresh.
        page.tab_to(".copy").await?;
        browser.press(ENTER).await?;
        let copied = "return ['Copied', 'Selected'].includes(document.querySelector('.copy').innerText)";
        eventually("the command to be copied", LIMIT, async || {
            Ok((browser.run(copied).await? == true).then_some(()))
        })
        .await?;
        page.tab_to("#warnings summary").await?;
        browser.press(ENTER).await?;
        page.tab_to("#configuration summary").await?;
        browser.press(ENTER).await?;
        page.wait_refresh().await?;
        let kept = "return document.activeElement === document.querySelector('#configuration[open] summary') && sameDocument";
        ensure!(browser.run(kept).await? == true, "the refresh lost the focus or closed a section");
        page.wait_text(&["event quarantined: ", "[postgres]", ":***@"]).await?;

        for width in [360, 1280, 2000] {
            page.expect_readable(width).await?;
        }
        page.expect_no_secrets().await?;
        let console = browser.console().await?;
        ensure!(console.is_empty(), "keep the console empty: {console:?}");

        // The page hides stale figures while the relay is down, and reconnects afterwards.
        relay.kill().await?;
        let text = page.wait_text(&["No answer from the relay"]).await?;
        ensure!(
            !text.contains("Streaming") && !text.contains("1 since the start"),
            "hide old figures:\n{text}"
        );
        let program = env.program.clone().set("http.listen", &address);
        let mut relay = RelayProcess::start(&program.clone().set("rabbitmq.url", "amqp://127.0.0.1:1"))?;
        page.wait_text(&["Waiting for RabbitMQ", "connect to 127.0.0.1:1: ", "reconnecting"]).await?;
        relay.expect_drain().await?;
        let mut relay = RelayProcess::start(&program)?;
        relay.wait_ready(LIMIT).await?;
        page.wait_text(&["Streaming", "bad_header"]).await?;

        // The page also works without JavaScript.
        browser.devtools("Emulation.setScriptExecutionDisabled", &json!({"value": true})).await?;
        browser.open(&format!("http://{address}/")).await?;
        let published = async |count: &str| {
            Ok(browser.source().await?.contains(&format!("{count} since the start")).then_some(()))
        };
        eventually("the whole page", LIMIT, async || published("0").await).await?;
        page.expect_no_secrets().await?;
        env.write_event().await?;
        eventually("the page to reload", LIMIT, async || published("1").await).await?;
        relay.expect_drain().await
    }
}
