//! `postrider inbox retry` and `discard` for deferred messages.
//!
//! Each message is changed in a transaction of its own and reported at once, so the output is also true after an
//! error or a signal.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::bail;
use postrider_postgres::Admin;
use postrider_terminal::table::{bytes, count, escape};
use postrider_terminal::{notice, print};

use crate::exit::{exit_code, failure, unconfirmed};
use crate::inboxes::deferred::{self, LastFirst, Name, PAGE, Retried, Selection, Totals};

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

/// How a retry has selected its messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Naming {
    Number,
    Id,
    /// With `--aggregate` or `--all`.
    Aggregates,
}

/// Makes the selected heads due. Their followers need no change, but one cannot be retried by itself.
///
/// A copy from another queue has a second effect if it is retried, so only its number releases it.
pub(super) async fn retry(
    admin: &Admin,
    mut selection: Selection,
    naming: Naming,
) -> anyhow::Result<ExitCode> {
    freeze(admin, &mut selection).await?;
    let (mut due, mut followers, mut stopped) = (0, 0, 0);
    let mut queues = BTreeSet::new();
    loop {
        let page = deferred::oldest_first(admin, &selection, None, PAGE).await?;
        let Some(last) = page.last() else { break };
        selection.skip_through(last.number);
        for message in page {
            let name = describe(&message.name());
            let is_copy = message.row.status == "stopped" && message.reason.as_deref() == Some("other_queue");
            if is_copy && naming != Naming::Number {
                stopped += 1;
                notice(&format!(
                    "{name} stays stopped: the consumer has also received it from another queue. Discard this copy, or give \
                     --number {} if it needs an effect of its own",
                    message.number
                ));
                continue;
            }
            let result = if message.is_follower {
                Retried::Blocked
            } else {
                deferred::retry(admin, message.number).await?
            };
            match result {
                Retried::Due => {
                    due += 1;
                    queues.insert(message.queue);
                    print(&format!("{name} is due now\n"))?;
                }
                Retried::Blocked if naming != Naming::Aggregates => {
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
    let behind = if followers > 0 {
        format!(", with {} waiting", count(followers, "follower"))
    } else {
        String::new()
    };
    print(&format!("made {} due{behind}\n", count(due, "message")))?;
    for queue in queues {
        let reads = if queue.is_empty() {
            "has no queue name".to_owned()
        } else {
            format!("reads the queue {queue:?}")
        };
        print(&format!("retrying needs a running consumer that {reads}\n"))?;
    }
    Ok(exit_code(stopped == 0))
}

/// Which messages of an aggregate a discard applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// The one that is named by its id or number.
    Message,
    /// Those that are stopped.
    Stopped,
    /// All of them.
    Aggregates,
}

/// Lists the stopped messages before any is discarded, because a follower may stop as soon as its head is gone.
async fn list_stopped(admin: &Admin, mut selection: Selection) -> anyhow::Result<(Vec<Name>, Totals)> {
    let (mut names, mut totals) = (Vec::new(), Totals::default());
    while let page @ [.., last] = &deferred::oldest_first(admin, &selection, Some(true), PAGE).await?[..] {
        selection.skip_through(last.number);
        for message in page {
            names.push(message.name());
            totals.messages += 1;
            totals.bytes += message.bytes.cast_unsigned();
        }
    }
    if names.is_empty() {
        bail!("find such a stopped message: see `postrider inbox list`");
    }
    Ok((names, totals))
}

fn describe_discard(totals: Totals, extent: Extent) -> String {
    let others = match extent {
        Extent::Message | Extent::Stopped => ", and the later messages of each aggregate would continue",
        Extent::Aggregates if totals.not_stopped == 0 => "",
        Extent::Aggregates => {
            ", including any that only wait behind a failed one; use --stopped to discard only the stopped messages"
        }
    };
    format!(
        "{} ({}; {} stopped, {} retrying or blocked) would be deleted and never be handled{others}; nothing was \
         deleted, add --yes to confirm",
        count(totals.messages, "deferred message"),
        bytes(totals.bytes),
        totals.messages - totals.not_stopped,
        totals.not_stopped
    )
}

pub(super) async fn discard(
    admin: &Admin,
    mut selection: Selection,
    extent: Extent,
    yes: bool,
) -> anyhow::Result<ExitCode> {
    let (stopped, totals) = match extent {
        Extent::Stopped => list_stopped(admin, selection.clone()).await?,
        Extent::Message | Extent::Aggregates => (Vec::new(), freeze(admin, &mut selection).await?),
    };
    if !yes {
        return Ok(unconfirmed(&describe_discard(totals, extent)));
    }
    let mut discarded = 0;
    let result = match extent {
        Extent::Stopped => discard_each(admin, &stopped, &mut discarded).await,
        Extent::Message | Extent::Aggregates => discard_all(admin, selection, &mut discarded).await,
    };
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
        discard_each(admin, page, discarded).await?;
    }
    // What remains are mismatches and messages without an id.
    while let page @ [.., last] = &deferred::oldest_first(admin, &selection, None, PAGE).await?[..] {
        selection.skip_through(last.number);
        let names: Vec<_> = page.iter().map(deferred::Message::name).collect();
        discard_each(admin, &names, discarded).await?;
    }
    Ok(())
}

async fn discard_each(admin: &Admin, names: &[Name], discarded: &mut u64) -> anyhow::Result<()> {
    for name in names {
        if deferred::discard(admin, name.number).await? {
            *discarded += 1;
            print(&format!("discarded {}\n", describe(name)))?;
        } else {
            notice(&format!("{} has been handled or discarded meanwhile", describe(name)));
        }
    }
    Ok(())
}

/// For example, `E-42 of order/42 (number 7)`.
fn describe(Name { number, message_id, aggregate }: &Name) -> String {
    let id = message_id.as_deref().unwrap_or("the message without an id");
    let of = aggregate.as_ref().map_or_else(String::new, |aggregate| format!(" of {aggregate}"));
    escape(&format!("{id}{of} (number {number})"))
}
