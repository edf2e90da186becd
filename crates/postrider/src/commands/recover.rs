//! `postrider recover`: a new slot for one that is gone, and the events that the old one had not delivered.
//!
//! What cannot be shown to be delivered is sent, with the same ids and bodies, before all that the new slot streams.

use std::process::ExitCode;

use anyhow::bail;
use postrider_postgres::{Admin, Existing, Inspection, Proof, Reason, Sent, Stop, Subject};

use super::{backfill, init};
use crate::cli::Recover;
use crate::config::Config;
use crate::config::build;
use crate::output::table::{note, say};

/// Says what it finds, mends it, and sends what is missing.
pub(crate) async fn recover(config: &Config, recover: &Recover) -> anyhow::Result<ExitCode> {
    let subject = build::subject(config)?;
    build::publisher(config)?;
    let admin = Admin::connect(&build::server(config)?).await?;
    let seen = admin.inspect(&subject).await?;
    let Some(loss) = lost(&seen, &subject).map_err(postrider_postgres::Error::from)? else {
        if seen.existing_are_sent(&subject).is_err() && !recover.dry_run {
            say("an earlier sending was interrupted: it goes on\n")?;
            return finish(config, &admin, &subject).await;
        }
        if let Some(gap) = seen.gap() {
            return fill(config, &admin, &subject, &seen, gap, recover.dry_run).await;
        }
        say(&format!("the slot {} is sound: there is nothing to recover\n", subject.slot()))?;
        return Ok(ExitCode::SUCCESS);
    };
    say(&format!("found: {}\n", loss.what))?;
    let proof = Proof::of(&seen, recover.margin);
    let rows = Existing { columns: build::mapping(config)?.columns, delivered: Some(proof) };
    let Sent { rows: all, sent: delivered } = admin.count_existing(&subject, &rows).await?;
    say(&format!(
        "in the outbox: {all} events, {} of them not shown to be delivered ({})\n",
        all - delivered,
        words(rows.delivered.as_ref())
    ))?;
    note(
        "postrider: events whose rows were deleted, at once or by now, and logical messages cannot be recovered: only \
         the lost slot knew them",
    );
    if recover.dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(slot) = &seen.slot {
        if let Some(pid) = slot.active_pid {
            bail!(
                "replace the slot {}: pid {pid} of the server uses it; stop that relay first",
                subject.slot()
            );
        }
        admin.slot_drop(subject.slot()).await?;
    }
    let options = init::options(recover.creation);
    admin.init_behind(&subject, options, Some(&rows), &mut |progress| init::tell(&progress)).await?;
    finish(config, &admin, &subject).await
}

/// The slot is sound, and was created after an earlier one had been lost.
async fn fill(
    config: &Config,
    admin: &Admin,
    subject: &Subject,
    seen: &Inspection,
    gap: Proof,
    dry_run: bool,
) -> anyhow::Result<ExitCode> {
    say(&format!("found: the slot {} was created after an earlier one was gone\n", subject.slot()))?;
    let rows = Existing { columns: build::mapping(config)?.columns, delivered: Some(gap) };
    let Sent { rows: all, sent: delivered } = admin.count_existing(subject, &rows).await?;
    say(&format!("in the outbox: {all} events, {} of them of the time between\n", all - delivered))?;
    if dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(pid) = seen.slot.as_ref().and_then(|slot| slot.active_pid) {
        bail!("send them: pid {pid} of the server reads the slot {}; stop that relay first", subject.slot());
    }
    note("postrider: later events of their aggregates may have been delivered before them");
    admin.list_gap(subject, &rows).await?;
    finish(config, admin, subject).await
}

async fn finish(config: &Config, admin: &Admin, subject: &Subject) -> anyhow::Result<ExitCode> {
    let sent = backfill::send(config, admin, subject).await?;
    if sent == ExitCode::SUCCESS {
        say("next: postrider run\n")?;
    }
    Ok(sent)
}

/// What is wrong with the slot, if a new one mends it; any other trouble is an error.
fn lost(seen: &Inspection, subject: &Subject) -> Result<Option<Stop>, Stop> {
    let Err(stop) = seen.verdict(subject) else { return Ok(None) };
    match stop.reason {
        Reason::NoSlot
        | Reason::SlotLost
        | Reason::SlotReplaced
        | Reason::SlotElsewhere
        | Reason::NoPublication
        | Reason::PublicationReplaced
        | Reason::PublicationYounger => Ok(Some(stop)),
        _ => Err(stop),
    }
}

fn words(proof: Option<&Proof>) -> String {
    match proof {
        Some(Proof::Transaction(xid)) => format!("by their transactions, from {xid} on"),
        Some(Proof::Time { at, margin }) => {
            format!(
                "by their times, from {} s before {at} on; order is kept as far as these tell",
                margin.as_secs()
            )
        }
        Some(Proof::None | Proof::Gap(..)) | None => "nothing is recorded of what was delivered".to_owned(),
    }
}
