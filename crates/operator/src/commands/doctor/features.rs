//! Checks each enabled feature that needs more of a server than delivery does.

use postrider_config::{Config, build};
use postrider_postgres::marking::{self, LeftOut, Purpose, Unmarked};
use postrider_postgres::prune::check_partitions;
use postrider_postgres::{Admin, Error, Marking, RelayTarget};
use postrider_rabbitmq::{Endpoint, Settings, missing_canary_permissions, refused_canary_queue};
use postrider_relay::RowFilter;
use postrider_terminal::table::count;

use super::diagnosis::rehearsal::{Feature, check_feature, rehearse_feature};
use super::finding::{Finding, Level};
use super::list::Code;

/// Checks the features as the role of `postgres.url`, which is the one that runs them. Their statements are run only if
/// the relay `can_deliver`, because they would otherwise fail for the same reason.
pub(super) async fn check_postgres(
    admin: &Admin,
    target: &RelayTarget,
    config: &Config,
    can_deliver: bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    // A relay that prunes creates the partitions when it starts. The cause of an error is reported by another check.
    if config.prune.older_than.is_none()
        && let Ok(Some(problem)) = check_partitions(admin, target).await
    {
        findings.push(
            Finding::postgres(Code::NoPartition, Level::Warning, problem.what, problem.why)
                .fixes(problem.cure),
        );
    }
    let retention = config.prune.older_than.map(|older_than| build::retention(config, older_than));
    let marking = config.outbox.marking();
    if marking.is_some() {
        findings.extend(Box::pin(check_marks(admin, target, config)).await);
        for problem in marking::check_mark_times(admin, target).await.unwrap_or_default() {
            findings.push(
                Finding::postgres(Code::LocalTime, Level::Warning, problem.what, problem.why)
                    .fixes(problem.cure),
            );
        }
    }
    for (key, feature) in [
        ("recover.auto", config.recovers().then_some(Feature::Recovery)),
        ("prune.older_than", retention.as_ref().map(Feature::Pruning)),
        (marking.as_ref().map_or("", Marking::key), marking.as_ref().map(Feature::Marking)),
        ("canary.every_s", config.canary.every.map(|_| Feature::Canary)),
    ] {
        let Some(feature) = feature else { continue };
        let result = match check_feature(admin, target, feature).await {
            Ok(()) if can_deliver => Box::pin(rehearse_feature(admin, target, feature)).await,
            result => result.map(|()| None),
        };
        findings.push(match result {
            Ok(None) => continue,
            Ok(Some(why)) => {
                Finding::postgres(Code::Feature, Level::Warning, format!("{key} was not fully tried"), why)
            }
            Err(Error::Stop(problem)) => {
                let what = format!("{key} cannot work: {}", problem.what);
                Finding::postgres(Code::Feature, Level::Error, what, problem.why).fixes(problem.cure)
            }
            // What prevents delivery also makes this check fail, and another finding has its fix.
            Err(_) if !can_deliver => continue,
            Err(error) => {
                let (cause, fixes) = error.description_and_fix();
                let what = format!("{key} cannot work: failed to {cause}");
                Finding::postgres(Code::Feature, Level::Error, what, "").fixes(fixes)
            }
        });
    }
    findings
}

/// Warns about rows that stay unmarked. If a query fails, the rehearsal reports the cause.
async fn check_marks(admin: &Admin, target: &RelayTarget, config: &Config) -> Vec<Finding> {
    let filter = RowFilter::new(build::mapping(config));
    let left_out = LeftOut::find(admin, target, filter.as_ref(), Purpose::Warning).await.unwrap_or_default();
    let problems = left_out.iter().map(LeftOut::problem).chain(marking::bypassed_archive(target));
    let mut warnings: Vec<_> = problems.map(|problem| (problem.what, problem.why)).collect();
    if let Ok(Some(Unmarked { rows, error: Some(error) })) = Unmarked::read(admin, target.slot()).await {
        let what = format!("{} could not be marked as published yet", count(rows, "delivered row"));
        warnings
            .push((what, format!("the relay keeps trying: {}", error.lines().next().unwrap_or_default())));
    }
    warnings
        .into_iter()
        .map(|(what, why)| Finding::postgres(Code::Feature, Level::Warning, what, why))
        .collect()
}

/// Checks the canary's connection, permissions and queue. `fix` grants the permissions.
pub(super) async fn check_broker(
    endpoint: &Endpoint,
    settings: &Settings,
    config: &Config,
    fix: String,
) -> Option<Finding> {
    let queue = build::canary(config);
    let cannot_work = |cause, why| {
        Finding::broker(Code::Feature, Level::Error, format!("canary.every_s cannot work: {cause}"), why)
    };
    let refusal = match Box::pin(missing_canary_permissions(endpoint, settings, &queue)).await {
        Ok(missing) if missing.is_empty() => Box::pin(refused_canary_queue(endpoint, settings, &queue)).await,
        Ok(missing) => {
            let why = "the command below grants all permissions in the virtual host, but narrower patterns also work";
            return Some(cannot_work(format!("the user lacks {}", missing.join(", ")), why).fix(fix));
        }
        Err(outage) => Err(outage),
    };
    Some(match refusal {
        Ok(reply) => cannot_work(format!("failed to declare the queue {queue:?}: {}", reply?), ""),
        Err(outage) => cannot_work(format!("failed to {outage}"), "the canary has a connection of its own"),
    })
}
