//! Headless Chromium, controlled through chromedriver with the W3C `WebDriver` and Chrome `DevTools`
//! protocols.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::LIMIT;
use crate::install::binaries;
use crate::process::Daemon;
use crate::process::account::Account;
use crate::process::port::Port;
use crate::process::work_dir::WorkDir;
use crate::relay::http;

/// These switches restrict Chromium to loopback and make it exit together with chromedriver.
const SWITCHES: [&str; 7] = [
    "--headless=new",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--hide-scrollbars",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
];

/// The Tab key, for [`Browser::press`] (`WebDriver`, section 17.4.2).
pub const TAB: &str = "\u{E004}";
/// The Enter key.
pub const ENTER: &str = "\u{E007}";

/// The emulated screen size and color scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Viewport {
    /// Width in CSS pixels.
    pub width: u32,
    /// Height in CSS pixels.
    pub height: u32,
    /// Whether `prefers-color-scheme` is `dark`.
    pub dark: bool,
}

/// A running browser with one page.
#[derive(Debug)]
pub struct Browser {
    _driver: Daemon,
    port: Port,
    session: String,
}

impl Browser {
    /// Starts the browser with a blank page.
    pub async fn start() -> Result<Self> {
        ensure!(
            binaries::on_path("chromedriver"),
            "find chromedriver, and Chromium or Chrome, on PATH: as root on Debian `cargo xtask install` installs them"
        );
        let work_dir = WorkDir::create("browser", Account::current())?;
        let port = Port::free()?;
        let mut command = Command::new("chromedriver");
        command.arg(format!("--port={}", port.number()));
        command.env("HOME", work_dir.folder()).env("TMPDIR", work_dir.folder());
        let mut driver = Daemon::start(command, work_dir)?;
        driver.wait_listening(&port).await?;
        let mut browser = Self { _driver: driver, port, session: String::new() };
        let mut switches = SWITCHES.to_vec();
        if nix::unistd::Uid::effective().is_root() {
            // Chromium does not start as root with its sandbox enabled.
            switches.push("--no-sandbox");
        }
        let options = json!({"args": switches});
        let capabilities = json!({"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}});
        let wanted = json!({"capabilities": {"alwaysMatch": capabilities}});
        let session = browser.request("POST /session", &wanted).await.context("start Chromium")?;
        let id = session["sessionId"].as_str().context("read the session's id")?;
        browser.session = format!("/session/{id}");
        Ok(browser)
    }

    /// Goes to a page, and waits until it is loaded.
    pub async fn open(&self, url: &str) -> Result<()> {
        self.session_request("POST", "/url", &json!({"url": url})).await.map(drop)
    }

    /// Runs `script` as a function body in the page and returns its result.
    pub async fn run(&self, script: &str) -> Result<Value> {
        self.session_request("POST", "/execute/sync", &json!({"script": script, "args": []})).await
    }

    /// The current DOM as HTML.
    pub async fn source(&self) -> Result<String> {
        let source = self.session_request("GET", "/source", &Value::Null).await?;
        source.as_str().map(str::to_owned).context("read the page's source")
    }

    /// Presses and releases a key.
    pub async fn press(&self, key: &str) -> Result<()> {
        let strokes = ["keyDown", "keyUp"].map(|stroke| json!({"type": stroke, "value": key}));
        let keyboard = json!({"type": "key", "id": "keyboard", "actions": strokes});
        self.session_request("POST", "/actions", &json!({"actions": [keyboard]})).await.map(drop)
    }

    /// Console entries since the last call, each formatted as level, source and message.
    pub async fn console(&self) -> Result<Vec<String>> {
        let entries = self.session_request("POST", "/se/log", &json!({"type": "browser"})).await?;
        let line = |entry: &Value| format!("{} {} {}", entry["level"], entry["source"], entry["message"]);
        Ok(entries.as_array().context("read the console")?.iter().map(line).collect())
    }

    /// Sets the screen size and color scheme.
    pub async fn look(&self, look: Viewport) -> Result<()> {
        let Viewport { width, height, dark } = look;
        let scheme = json!({"name": "prefers-color-scheme", "value": if dark { "dark" } else { "light" }});
        self.devtools("Emulation.setEmulatedMedia", &json!({"features": [scheme]})).await?;
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 0, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", &metrics).await.map(drop)
    }

    /// Sends a Chrome `DevTools` Protocol command.
    pub async fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        self.session_request("POST", "/goog/cdp/execute", &json!({"cmd": command, "params": parameters}))
            .await
    }

    /// Takes a screenshot. `format` is `png` or `webp`.
    pub async fn picture(&self, format: &str) -> Result<Vec<u8>> {
        let picture =
            self.devtools("Page.captureScreenshot", &json!({"format": format, "quality": 80})).await?;
        BASE64_STANDARD
            .decode(picture["data"].as_str().context("read the picture")?)
            .context("read the picture")
    }

    async fn session_request(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        self.request(&format!("{method} {}{path}", self.session), body).await
    }

    async fn request(&self, what: &str, body: &Value) -> Result<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let address = format!("127.0.0.1:{}", self.port.number());
        let answer = http::request(&address, what, &body, LIMIT).await?;
        let mut response: Value = serde_json::from_str(&answer.body).context("read chromedriver's answer")?;
        ensure!(answer.status == 200, "{what}: {}", response["value"]["message"]);
        Ok(response["value"].take())
    }
}
