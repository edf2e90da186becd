//! HTTP requests and a parser for the Prometheus text format.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use reqwest::redirect::Policy;
use rustls::{ClientConfig, RootCertStore};

const LIMIT: Duration = Duration::from_secs(60);

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, one per line, with lowercase names.
    pub head: String,
    /// The body.
    pub body: String,
}

/// Extracts an address such as `127.0.0.1:9465` from a log line that mentions HTTP. It can also be that of a test host.
pub(super) fn address(line: &str) -> Option<&str> {
    let at = line.find("127.0.0.1:").or_else(|| line.find("192.0.2."));
    let at = at.filter(|_| line.to_lowercase().contains("http"))?;
    let port = at + line[at..].find(':')? + 1;
    let digits = line[port..].bytes().take_while(u8::is_ascii_digit).count();
    (digits > 0 && &line[port..port + digits] != "0").then(|| &line[at..port + digits])
}

/// Sends a GET request.
pub(super) async fn get(address: &str, path: &str) -> Result<Response> {
    request(address, &format!("GET {path}"), "", LIMIT).await
}

/// Sends a request. `what` is the method and the path, such as `POST /session`.
pub(crate) async fn request(address: &str, what: &str, body: &str, limit: Duration) -> Result<Response> {
    let (method, path) = what.split_once(' ').context("find the method")?;
    // The default settings would read the system's certificates, and take a proxy from the environment.
    #[expect(deprecated, reason = "the connection does not use TLS, so any provider will do")]
    let no_roots =
        ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let client = reqwest::Client::builder().tls_backend_preconfigured(no_roots).no_proxy();
    let client = client.redirect(Policy::none()).timeout(limit).build()?;
    let request = client.request(method.parse()?, format!("http://{address}{path}"));
    let response = request.body(body.to_owned()).send().await?;
    let lines = response.headers().iter();
    let lines = lines.map(|(name, value)| format!("{name}: {}", String::from_utf8_lossy(value.as_bytes())));
    let (status, head) = (response.status().as_u16(), lines.collect::<Vec<_>>().join("\r\n"));
    let body = String::from_utf8(response.bytes().await?.into()).context("read the body as text")?;
    Ok(Response { status, head, body })
}

/// A scrape of `/metrics` (Prometheus' "Exposition formats").
#[derive(Clone, Debug, PartialEq)]
pub struct Metrics {
    series: Vec<Series>,
}

#[derive(Clone, Debug, PartialEq)]
struct Series {
    name: String,
    labels: Vec<(String, String)>,
    value: f64,
}

impl Metrics {
    /// Parses the text format.
    pub fn read(text: &str) -> Result<Self> {
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let series = lines.map(|line| series(line).with_context(|| format!("read the series {line:?}")));
        Ok(Self { series: series.collect::<Result<_>>()? })
    }

    /// The sum of the series of this name that have all these labels; an error if there is none.
    pub fn sum(&self, name: &str, labels: &[(&str, &str)]) -> Result<f64> {
        let has = |series: &&Series| {
            series.name == name
                && labels
                    .iter()
                    .all(|(name, value)| series.labels.iter().any(|(n, v)| n == name && v == value))
        };
        let mut found = self.series.iter().filter(has).map(|series| series.value).peekable();
        if found.peek().is_none() {
            bail!("find the metric {name} {labels:?}");
        }
        Ok(found.sum())
    }

    /// The names of all series, each once, sorted.
    pub fn names(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.series.iter().map(|series| series.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// Reads `name{label="value",…} value`.
fn series(line: &str) -> Result<Series> {
    let (name, value) = line.rsplit_once(' ').context("find the value")?;
    let value = value.parse().context("read the value")?;
    let Some((name, inside)) = name.split_once('{') else {
        return Ok(Series { name: name.to_owned(), labels: Vec::new(), value });
    };
    let mut inside = inside.trim().strip_suffix('}').context("find the end of the labels")?;
    let mut labels = Vec::new();
    while !inside.is_empty() {
        let (label, rest) = inside.split_once("=\"").context("read a label's name")?;
        let (value, rest) = quoted(rest).context("read a label's value")?;
        labels.push((label.trim_start_matches(',').to_owned(), value));
        inside = rest;
    }
    Ok(Series { name: name.to_owned(), labels, value })
}

/// Unescapes a label value up to its closing quote. Also returns the remaining input.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => match characters.next()?.1 {
                'n' => value.push('\n'),
                other => value.push(other),
            },
            other => value.push(other),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scrape_reads_back() {
        let text = "# HELP x y\n# TYPE x counter\nx{slot=\"a\",reason=\"na\\\"ck,}\"} 2\nx{slot=\"a\",reason=\"o\"} 3\n\
                    y 0.5\nz_bucket{le=\"+Inf\"} 7\n";
        let metrics = Metrics::read(text).unwrap();
        assert_eq!(metrics.names(), ["x", "y", "z_bucket"]);
        let check = |name, labels: &[(&str, &str)], sum: f64| {
            assert!((metrics.sum(name, labels).unwrap() - sum).abs() < 1e-9, "{name} {labels:?}");
        };
        check("x", &[], 5.0);
        check("x", &[("reason", "na\"ck,}")], 2.0);
        check("y", &[], 0.5);
        check("z_bucket", &[("le", "+Inf")], 7.0);
        assert!(metrics.sum("x", &[("reason", "other")]).is_err());
        assert!(Metrics::read("x{a=\"b} 1").is_err());
    }

    #[test]
    fn the_http_address_is_extracted_from_the_log() {
        let check = |line, expected| assert_eq!(address(line), expected, "{line}");
        check("INFO listening on http://127.0.0.1:40001/", Some("127.0.0.1:40001"));
        check("HTTP listen=127.0.0.1:8", Some("127.0.0.1:8"));
        check("http.listen = 127.0.0.1:0", None);
        check("broker at 127.0.0.1:5672", None);
    }
}
