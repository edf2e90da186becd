//! Checks each enabled feature that needs more of a server than delivery does.

use postrider_postgres::{Admin, Error, Feature, RelayTarget, check_feature};
use postrider_rabbitmq::{Endpoint, Settings, missing_canary_permissions};

use super::finding::{Finding, Level};
use super::list::Code;
use crate::config::{Config, build};

/// Checks the features as the role of `postgres.url`, which is the one that runs them.
pub(super) async fn check_postgres(admin: &Admin, target: &RelayTarget, config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    let recovers = config.recover.auto && config.outbox.only.is_empty();
    if config.recover.auto && !recovers {
        let what = "recover.auto has no effect because outbox.only is set";
        let why = "only postrider recover can repair a lost slot or a gap";
        findings.push(
            Finding::postgres(Code::Feature, Level::Warning, what, why).fix("set recover.auto = false"),
        );
    }
    let retention = config.prune.older_than.map(|older_than| build::retention(config, older_than));
    for (key, feature) in [
        ("recover.auto", recovers.then_some(Feature::Recovery)),
        ("prune.older_than", retention.as_ref().map(Feature::Pruning)),
        ("outbox.published_at", config.outbox.published_at().map(Feature::Marking)),
        ("canary.every_s", config.canary.every.map(|_| Feature::Canary)),
    ] {
        let Some(feature) = feature else { continue };
        findings.push(match check_feature(admin, target, feature).await {
            Ok(()) => continue,
            Err(Error::Stop(problem)) => {
                let what = format!("{key} cannot work: {}", problem.what);
                Finding::postgres(Code::Feature, Level::Error, what, problem.why).fixes(problem.cure)
            }
            Err(error) => Finding::postgres(
                Code::Feature,
                Level::Warning,
                format!("failed to check {key}"),
                error.to_string(),
            ),
        });
    }
    findings
}

/// Checks the canary's permissions. `fix` grants them.
pub(super) async fn check_broker(
    endpoint: &Endpoint,
    settings: &Settings,
    config: &Config,
    fix: String,
) -> Option<Finding> {
    config.canary.every?;
    match Box::pin(missing_canary_permissions(endpoint, settings, &build::canary(config))).await {
        Ok(missing) if missing.is_empty() => None,
        Ok(missing) => {
            let what = format!("canary.every_s cannot work: the user lacks {}", missing.join(", "));
            let why = "the command below grants all permissions in the virtual host, but narrower patterns also work";
            Some(Finding::broker(Code::Feature, Level::Error, what, why).fix(fix))
        }
        Err(outage) => Some(Finding::broker(
            Code::Feature,
            Level::Warning,
            "failed to check canary.every_s",
            outage.to_string(),
        )),
    }
}
