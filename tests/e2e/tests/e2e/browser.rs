//! A headless Chromium, driven through ChromeDriver (W3C WebDriver).

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fantoccini::wd::WebDriverCompatibleCommand;
use fantoccini::{Client, ClientBuilder, Locator};
use http::Method;
use hyper_util::client::legacy::connect::HttpConnector;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_e2e::{Lines, WITHIN};
use skep_testkit::wait_until;
use url::{ParseError, Url};

/// Disables background networking, and accepts the certificates of test clusters.
const ARGUMENTS: [&str; 11] = [
    "--headless",
    // With a pipe in the place of a port, Chromium ends when its driver does.
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--ignore-certificate-errors",
    "--disable-dev-shm-usage",
    "--force-prefers-reduced-motion",
];

/// A browser with one window. Dropping it ends the browser.
pub(crate) struct Browser {
    /// The WebDriver session.
    pub(crate) page: Client,
    screenshots: PathBuf,
    _driver: Lines,
    _profile: tempfile::TempDir,
}

/// A command of the Chrome DevTools Protocol.
#[derive(Debug)]
struct DevTools(&'static str, Value);

impl WebDriverCompatibleCommand for DevTools {
    fn endpoint(&self, base: &Url, session: Option<&str>) -> Result<Url, ParseError> {
        base.join(&format!(
            "session/{}/goog/cdp/execute",
            session.unwrap_or_default()
        ))
    }

    fn method_and_body(&self, _: &Url) -> (Method, Option<String>) {
        (
            Method::POST,
            Some(json!({"cmd": self.0, "params": self.1}).to_string()),
        )
    }
}

/// The browser's console log.
#[derive(Debug)]
struct Console;

impl WebDriverCompatibleCommand for Console {
    fn endpoint(&self, base: &Url, session: Option<&str>) -> Result<Url, ParseError> {
        base.join(&format!("session/{}/se/log", session.unwrap_or_default()))
    }

    fn method_and_body(&self, _: &Url) -> (Method, Option<String>) {
        (Method::POST, Some(json!({"type": "browser"}).to_string()))
    }
}

impl Browser {
    /// Starts a browser. Screenshots are written to `screenshots`.
    pub(crate) async fn start(screenshots: &Path) -> Result<Self> {
        std::fs::create_dir_all(screenshots)?;
        let profile = tempfile::tempdir()?;
        let mut driver = Command::new("chromedriver");
        let driver = Lines::of(driver.arg("--port=0").stdin(Stdio::null()))?;
        let port = Mutex::new(None);
        wait_until("ChromeDriver", WITHIN, || {
            // ChromeDriver was started successfully on port 40771.
            Ok(driver.any(|line| {
                let found = line.split_once("successfully on port ");
                let found = found.and_then(|(_, port)| port.trim_end_matches('.').parse().ok());
                let mut port = port.lock();
                *port = port.or(found);
                port.is_some()
            }))
        })?;
        let port: u16 = port.into_inner().context("ChromeDriver printed no port")?;
        let mut arguments: Vec<String> = ARGUMENTS
            .iter()
            .map(|argument| (*argument).to_owned())
            .collect();
        arguments.push(format!("--user-data-dir={}", profile.path().display()));
        if nix::unistd::geteuid().is_root() {
            // Chromium does not start as root with its sandbox.
            arguments.push("--no-sandbox".to_owned());
        }
        let options = json!({"args": arguments});
        let capabilities = [
            ("goog:chromeOptions", options),
            ("goog:loggingPrefs", json!({"browser": "ALL"})),
        ];
        let capabilities = capabilities
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        let page = ClientBuilder::new(HttpConnector::new())
            .capabilities(capabilities)
            .connect(&format!("http://127.0.0.1:{port}"))
            .await
            .context("start Chromium")?;
        Ok(Self {
            page,
            screenshots: screenshots.to_owned(),
            _driver: driver,
            _profile: profile,
        })
    }

    /// Waits for an element and returns its text.
    pub(crate) async fn text(&self, css: &str) -> Result<String> {
        let element = self
            .page
            .wait()
            .at_most(WITHIN)
            .for_element(Locator::Css(css))
            .await;
        Ok(element.with_context(|| format!("no {css}"))?.text().await?)
    }

    /// Clicks on an element, after waiting for it.
    pub(crate) async fn click(&self, css: &str) -> Result<()> {
        let element = self
            .page
            .wait()
            .at_most(WITHIN)
            .for_element(Locator::Css(css))
            .await;
        element
            .with_context(|| format!("no {css}"))?
            .click()
            .await?;
        Ok(())
    }

    /// Types into a field. `\u{e007}` is Enter.
    pub(crate) async fn write(&self, css: &str, text: &str) -> Result<()> {
        let element = self
            .page
            .wait()
            .at_most(WITHIN)
            .for_element(Locator::Css(css))
            .await;
        element
            .with_context(|| format!("no {css}"))?
            .send_keys(text)
            .await?;
        Ok(())
    }

    /// Waits until an element contains a text.
    pub(crate) async fn wait_for(&self, css: &str, wanted: &str) -> Result<String> {
        let deadline = tokio::time::Instant::now() + WITHIN;
        loop {
            let text = self.text(css).await.unwrap_or_default();
            if text.contains(wanted) {
                return Ok(text);
            }
            if tokio::time::Instant::now() > deadline {
                let _saved = self.screenshot("failed").await;
                bail!("no {wanted:?} in {css}: {text}");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Runs a script and returns what it returns.
    pub(crate) async fn run(&self, script: &str) -> Result<Value> {
        self.page
            .execute(script, Vec::new())
            .await
            .with_context(|| script.to_owned())
    }

    /// Sets the width of the page, and whether it is dark.
    pub(crate) async fn look(&self, width: u32, dark: bool) -> Result<()> {
        let height = if width < 800 { 844 } else { 900 };
        let size = json!({
            "width": width,
            "height": height,
            "deviceScaleFactor": 1,
            "mobile": width < 800,
        });
        self.page
            .issue_cmd(DevTools("Emulation.setDeviceMetricsOverride", size))
            .await?;
        let scheme =
            json!({"name": "prefers-color-scheme", "value": if dark { "dark" } else { "light" }});
        self.page
            .issue_cmd(DevTools(
                "Emulation.setEmulatedMedia",
                json!({"features": [scheme]}),
            ))
            .await?;
        Ok(())
    }

    /// Saves a screenshot as `NAME.png`.
    pub(crate) async fn screenshot(&self, name: &str) -> Result<()> {
        let picture = self
            .page
            .issue_cmd(DevTools("Page.captureScreenshot", json!({"format": "png"})))
            .await?;
        let picture = STANDARD.decode(picture["data"].as_str().context("no screenshot")?)?;
        std::fs::write(self.screenshots.join(format!("{name}.png")), picture)?;
        Ok(())
    }

    /// The errors in the browser's console, such as violations of the Content-Security-Policy.
    pub(crate) async fn errors(&self) -> Result<Vec<String>> {
        let lines = self.page.issue_cmd(Console).await?;
        let errors = lines
            .as_array()
            .into_iter()
            .flatten()
            .filter(|line| line["level"] == "SEVERE");
        Ok(errors.map(|line| line["message"].to_string()).collect())
    }
}
