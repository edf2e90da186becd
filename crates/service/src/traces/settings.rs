//! The standard `OTEL_*` variables. The OpenTelemetry crates read those for headers, resource attributes, sampling
//! and span limits themselves.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tracing::warn;
use url::Url;

const DEFAULT_ENDPOINT: &str = "http://localhost:4318";
/// The specification's default of 2,048 would overflow whenever a large transaction is delivered.
const DEFAULT_QUEUE_SPANS: u32 = 16_384;
/// The queue's memory is allocated at the start.
const QUEUE_SPANS_MAX: u32 = 1 << 20;

/// Where and how spans are exported.
#[derive(Debug)]
pub(super) struct Settings {
    /// The complete URL for traces.
    pub(super) endpoint: Url,
    pub(super) timeout: Duration,
    pub(super) service_name: Option<String>,
    pub(super) roots: Option<PathBuf>,
    /// The client's certificate and key.
    pub(super) identity: Option<(PathBuf, PathBuf)>,
    pub(super) queue_spans: usize,
    pub(super) batch_spans: usize,
    /// How long a batch waits for more spans.
    pub(super) delay: Duration,
}

/// A variable's name and value.
type Variable = (String, String);

impl Settings {
    /// Returns `None` if traces are not wanted. An empty variable counts as unset.
    pub(super) fn read(environment: impl Fn(&str) -> Option<String>) -> anyhow::Result<Option<Self>> {
        let get = |name: &str| {
            let value = environment(name)?.trim().to_owned();
            (!value.is_empty()).then(|| (name.to_owned(), value))
        };
        let otlp = |name: &str| {
            get(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| get(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        if get("OTEL_SDK_DISABLED").is_some_and(|(_, value)| value.eq_ignore_ascii_case("true")) {
            return Ok(None);
        }
        let endpoint = otlp("ENDPOINT");
        match get("OTEL_TRACES_EXPORTER") {
            None if endpoint.is_none() => return Ok(None),
            Some((_, value)) if value.eq_ignore_ascii_case("none") => return Ok(None),
            Some((name, value)) if !value.split(',').any(|one| one.trim().eq_ignore_ascii_case("otlp")) => {
                bail!("{name} is {value:?}, but only otlp is built in");
            }
            _ => {}
        }
        if let Some((name, value)) = otlp("PROTOCOL") {
            ensure!(
                value.eq_ignore_ascii_case("http/protobuf"),
                "{name} is {value:?}, but only http/protobuf is built in; use the collector's HTTP port, usually 4318"
            );
        }
        let path = |name: &str| otlp(name).map(|(_, value)| PathBuf::from(value));
        let (certificate, key) = (path("CLIENT_CERTIFICATE"), path("CLIENT_KEY"));
        ensure!(
            certificate.is_some() == key.is_some(),
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY must be set together"
        );
        let queue_spans = number(get("OTEL_BSP_MAX_QUEUE_SIZE"), DEFAULT_QUEUE_SPANS).min(QUEUE_SPANS_MAX);
        Ok(Some(Self {
            endpoint: traces_url(endpoint.unwrap_or_else(|| (String::new(), DEFAULT_ENDPOINT.to_owned())))?,
            timeout: Duration::from_millis(number(otlp("TIMEOUT"), 10_000).into()),
            service_name: get("OTEL_SERVICE_NAME").map(|(_, value)| value),
            roots: path("CERTIFICATE"),
            identity: certificate.zip(key),
            queue_spans: queue_spans as usize,
            batch_spans: number(get("OTEL_BSP_MAX_EXPORT_BATCH_SIZE"), 512).min(queue_spans) as usize,
            delay: Duration::from_millis(number(get("OTEL_BSP_SCHEDULE_DELAY"), 5000).into()),
        }))
    }
}

fn number(variable: Option<Variable>, default: u32) -> u32 {
    let Some((name, value)) = variable else { return default };
    value.parse().ok().filter(|number| *number > 0).unwrap_or_else(|| {
        warn!("{name} is {value:?}, which is not a positive integer; using {default}");
        default
    })
}

/// The errors do not quote the value, which may contain a password.
fn traces_url((name, value): Variable) -> anyhow::Result<Url> {
    let url = Url::parse(&value).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let mut url = url.with_context(|| format!("{name} is not a URL such as {DEFAULT_ENDPOINT}"))?;
    ensure!(!value.contains('@'), "{name} contains credentials; pass them in OTEL_EXPORTER_OTLP_HEADERS");
    if name != "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT" {
        let path = format!("{}/v1/traces", url.path().trim_end_matches('/'));
        url.set_path(&path);
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads variables that are given as `NAME=VALUE` without the prefix `OTEL_`, and returns the endpoint, "off"
    /// or the error.
    fn read(variables: &str) -> String {
        let get = |name: &str| {
            let prefix = format!("{}=", name.strip_prefix("OTEL_")?);
            variables.split(' ').find_map(|variable| variable.strip_prefix(&prefix)).map(str::to_owned)
        };
        match Settings::read(get) {
            Ok(settings) => settings.map_or_else(|| "off".to_owned(), |settings| settings.endpoint.into()),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn the_variables_select_an_endpoint_or_turn_traces_off() {
        for (variables, expected) in [
            ("", "off"),
            ("SERVICE_NAME=x EXPORTER_OTLP_ENDPOINT=", "off"),
            ("EXPORTER_OTLP_ENDPOINT=http://c SDK_DISABLED=TRUE", "off"),
            ("EXPORTER_OTLP_ENDPOINT=http://c TRACES_EXPORTER=none EXPORTER_OTLP_PROTOCOL=grpc", "off"),
            ("TRACES_EXPORTER=otlp", "http://localhost:4318/v1/traces"),
            ("EXPORTER_OTLP_ENDPOINT=https://c/a/ SDK_DISABLED=false", "https://c/a/v1/traces"),
            (
                "EXPORTER_OTLP_ENDPOINT=http://c EXPORTER_OTLP_TRACES_ENDPOINT=http://[::1]:9/t",
                "http://[::1]:9/t",
            ),
            ("EXPORTER_OTLP_ENDPOINT=http://c EXPORTER_OTLP_TIMEOUT=10s", "http://c/v1/traces"),
        ] {
            assert_eq!(read(variables), expected, "{variables}");
        }
    }

    #[test]
    fn an_unusable_variable_is_named() {
        for (variables, expected) in [
            ("TRACES_EXPORTER=zipkin", "OTEL_TRACES_EXPORTER is \"zipkin\""),
            (
                "TRACES_EXPORTER=otlp EXPORTER_OTLP_TRACES_PROTOCOL=grpc",
                "TRACES_PROTOCOL is \"grpc\", but only",
            ),
            ("EXPORTER_OTLP_ENDPOINT=collector:4318", "OTEL_EXPORTER_OTLP_ENDPOINT is not a URL"),
            ("EXPORTER_OTLP_ENDPOINT=http://me:secret@c", "contains credentials"),
            ("TRACES_EXPORTER=otlp EXPORTER_OTLP_CLIENT_KEY=k", "must be set together"),
        ] {
            let error = read(variables);
            assert!(error.contains(expected) && !error.contains("secret"), "{variables}: {error}");
        }
    }
}
