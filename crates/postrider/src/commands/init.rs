//! `postrider init`: creates what is missing in the database and says what it did.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use postrider_postgres::{Admin, Existing, Planned, Progress, Sent};

use super::backfill;
use crate::cli::{self, Creation, Init};
use crate::config::Config;
use crate::config::build;
use crate::output::table::{note, say};

/// Each object on a line, created or present; then what comes next.
pub(crate) async fn init(config: &Config, init: &Init) -> anyhow::Result<ExitCode> {
    let server = build::server(config)?;
    if init.inbox {
        let admin = Admin::connect(&server).await?;
        if init.dry_run {
            say_plan(&admin.inbox_plan().await?)?;
        } else {
            admin.init_inbox(&mut |progress| tell(&progress)).await?;
            say("next: grant postrider_consumer to the role that your consumer logs in as\n")?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let subject = build::subject(config)?;
    let admin = Admin::connect(&server).await?;
    let options = options(init.creation);
    let publishes = init.existing == Some(cli::Existing::Publish);
    let rows = Existing { columns: build::mapping(config)?.columns, delivered: None };
    if init.dry_run {
        say_plan(&admin.init_plan(&subject, options).await?)?;
        if publishes {
            let Sent { rows, .. } = admin.count_existing(&subject, &rows).await?;
            say(&format!(
                "-- existing rows: {rows} would be sent first, unless the slot is there already\n"
            ))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    if publishes {
        // Before anything is created for a broker that is not configured.
        build::publisher(config)?;
    }
    if init.existing == Some(cli::Existing::Skip)
        && let Ok(seen) = admin.inspect(&subject).await
        && let Err(left) = seen.existing_are_sent(&subject)
    {
        if let Some(pid) = seen.slot.as_ref().and_then(|slot| slot.active_pid) {
            bail!(
                "give up the existing rows: they are being sent (pid {pid} of the server); stop that first"
            );
        }
        admin.end_existing(&subject).await?;
        say(&format!("given up: {}\n", left.what))?;
    }
    admin.init_behind(&subject, options, publishes.then_some(&rows), &mut |progress| tell(&progress)).await?;
    let seen = admin.inspect(&subject).await?;
    if !publishes {
        seen.existing_are_sent(&subject).map_err(postrider_postgres::Error::from)?;
    } else if seen.existing().is_none() {
        bail!(
            "tell which rows are older than the slot {}: it was created without --existing publish; postrider replay \
             sends rows of the outbox again",
            subject.slot()
        );
    } else if backfill::send(config, &admin, &subject).await? != ExitCode::SUCCESS {
        return Ok(ExitCode::FAILURE);
    }
    match seen.columns_are_there(&subject) {
        Ok(()) => say("next: postrider run\n")?,
        // The slot keeps WAL from now on.
        Err(stop) => note(&format!("next, before postrider run, which refuses this: {stop}")),
    }
    Ok(ExitCode::SUCCESS)
}

/// As SQL, so that an administrator can read it, and feed it to psql.
fn say_plan(plan: &[Planned]) -> anyhow::Result<()> {
    for planned in plan {
        if planned.present {
            say(&format!("-- {}: present\n", planned.object))?;
        } else {
            say(&format!("-- {}: missing, would be created by\n{};\n", planned.object, planned.sql))?;
        }
    }
    Ok(())
}

/// How the slot is to be created.
pub(super) fn options(creation: Creation) -> postrider_postgres::Init {
    postrider_postgres::Init { wait: Duration::from_secs(creation.wait), failover: !creation.no_failover }
}

/// Objects are the result, waiting is news on the way.
pub(super) fn tell(progress: &Progress) {
    match progress {
        Progress::Object { object, created } => {
            let state = if *created { "created" } else { "present" };
            // The work goes on, whether somebody reads or not.
            let _ = say(&format!("{object}: {state}\n"));
        }
        Progress::Waiting { .. } => tell_waiting(progress),
    }
}

/// Only the news: for programs that read the result as a document.
pub(super) fn tell_waiting(progress: &Progress) {
    let Progress::Waiting { waited, blockers } = progress else { return };
    let who = blockers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let who = if who.is_empty() { "open transactions".to_owned() } else { who };
    note(&format!("waiting for {} s until these end: {who}", waited.as_secs()));
}
