//! `postrider inbox retry` and `discard` for deferred messages.
//!
//! Each message is changed in a transaction of its own and reported at once, so the output is also true after an
//! error or a signal.

use std::process::ExitCode;

use anyhow::bail;
use postrider_postgres::Admin;
use postrider_postgres::internal::deferred::{self, LastFirst, Name, PAGE, Retried, Selection, Totals};

use crate::commands::{exit_code, failure, unconfirmed};
use crate::output::table::{bytes, count, escape};
use crate::output::{notice, print};

pub(super) const NOT_FOUND: &str = "find such a deferred message: see `postrider inbox list`";

/// Counts the selection, and limits it to the messages that are stored now.
async fn freeze(admin: &Admin, selection: &mut Selection) -> anyhow::Result<Totals> {
    let totals = deferred::totals(admin, selection).await?;
    if totals.messages == 0 {
        bail!(NOT_FOUND);
    }
    selection.numbers = *selection.numbers.start()..=totals.last_number;
    Ok(totals)
}

/// Makes the selected heads due. Their followers need no change, but one that `is_named` cannot be retried by itself.
pub(super) async fn retry(
    admin: &Admin,
    mut selection: Selection,
    is_named: bool,
) -> anyhow::Result<ExitCode> {
    freeze(admin, &mut selection).await?;
    let (mut due, mut followers, mut stopped) = (0, 0, 0);
    loop {
        let page = deferred::oldest_first(admin, &selection, None, PAGE).await?;
        let Some(last) = page.last() else { break };
        selection.skip_through(last.number);
        for message in page {
            let result = if message.is_follower {
                Retried::Blocked
            } else {
                deferred::retry(admin, message.number).await?
            };
            let name = describe(&message.name());
            match result {
                Retried::Due => {
                    due += 1;
                    print(&format!("{name} is due now\n"))?;
                }
                Retried::Blocked if is_named => {
                    return Ok(failure(&format!(
                        "{name} waits behind an earlier message: retry or discard that one, or give --aggregate"
                    )));
                }
                Retried::Blocked => followers += 1,
                Retried::Stopped => {
                    stopped += 1;
                    notice(&format!(
                        "{name} stays stopped: a mismatch or a message without an id can only be discarded, with \
                         --number {}",
                        message.number
                    ));
                }
                Retried::Missing => notice(&format!("{name} has been handled or discarded meanwhile")),
            }
        }
    }
    if due == 0 {
        return Ok(failure("no message was made due"));
    }
    print(&format!(
        "a running consumer now retries {}{}\n",
        count(due, "message"),
        if followers > 0 {
            format!(", and then handles {}", count(followers, "follower"))
        } else {
            String::new()
        }
    ))?;
    Ok(exit_code(stopped == 0))
}

pub(super) async fn discard(admin: &Admin, mut selection: Selection, yes: bool) -> anyhow::Result<ExitCode> {
    let totals = freeze(admin, &mut selection).await?;
    if !yes {
        return Ok(unconfirmed(&format!(
            "{} ({}; {} stopped, {} retrying or blocked) would be deleted and never be handled, and the later \
             messages of each aggregate would continue; nothing was deleted, add --yes to confirm",
            count(totals.messages, "deferred message"),
            bytes(totals.bytes),
            totals.messages - totals.not_stopped,
            totals.not_stopped
        )));
    }
    let mut discarded = 0;
    let result = discard_all(admin, selection, &mut discarded).await;
    print(&format!("discarded {discarded} of {}\n", count(totals.messages, "deferred message")))?;
    result?;
    if discarded < totals.messages {
        return Ok(failure(
            "a consumer has handled the others first, or somebody else has discarded them: `postrider inbox show \
             --id` has the outcome of each",
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts with the last message of each aggregate, because a consumer would handle the follower of a discarded head.
async fn discard_all(admin: &Admin, mut selection: Selection, discarded: &mut u64) -> anyhow::Result<()> {
    let mut in_order = LastFirst::default();
    while let page @ [_, ..] = &in_order.next_page(admin, &selection).await?[..] {
        for name in page {
            *discarded += u64::from(discard_one(admin, name).await?);
        }
    }
    // What remains are mismatches and messages without an id.
    while let page @ [.., last] = &deferred::oldest_first(admin, &selection, None, PAGE).await?[..] {
        selection.skip_through(last.number);
        for message in page {
            *discarded += u64::from(discard_one(admin, &message.name()).await?);
        }
    }
    Ok(())
}

async fn discard_one(admin: &Admin, name: &Name) -> anyhow::Result<bool> {
    let is_discarded = deferred::discard(admin, name.number).await?;
    if is_discarded {
        print(&format!("discarded {}\n", describe(name)))?;
    } else {
        notice(&format!("{} has been handled or discarded meanwhile", describe(name)));
    }
    Ok(is_discarded)
}

/// For example, `E-42 of order/42 (number 7)`.
fn describe(Name { number, message_id, aggregate }: &Name) -> String {
    let id = message_id.as_deref().unwrap_or("the message without an id");
    let of = aggregate.as_ref().map_or_else(String::new, |aggregate| format!(" of {aggregate}"));
    escape(&format!("{id}{of} (number {number})"))
}
