//! Previews and reports include the events that the relay has not read.

use anyhow::Result;

use super::{emit, operator};
use crate::support::{LIMIT, TestEnv, expect};

#[tokio::test]
async fn an_erasure_names_an_unsent_event_and_removes_the_hashes_of_timers() -> Result<()> {
    let env = TestEnv::new("erase unsent").await?;
    let operator = operator(&env).await?;
    let schedule = |order: &str, name: &str| {
        format!("select postrider.schedule('order', '{order}', 'reminder', null, now() + '1 day', '{name}');")
    };
    env.execute(&[schedule("ada", "stored"), schedule("bob", "kept")].concat()).await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    env.execute(&format!(
        "delete from postrider.outbox; {} select postrider.cancel('order', 'ada', 'cancelled');
         create table hashes as select key from postrider.timer",
        schedule("ada", "cancelled")
    ))
    .await?;
    let id = emit(&env, "ada", "deleted", "").await?;

    for (flag, code, erased) in [("", 2, "would erase"), ("--yes", 0, "erased")] {
        let (printed, stderr) =
            expect(&operator, &format!("erase --aggregate order/ada {flag}"), code).await?;
        assert!(
            printed.ends_with(&format!(" 1 event that a relay may not have sent:\n  {id} deleted\n")),
            "{printed}"
        );
        assert!(printed.contains(&format!("postrider.timer: {erased} 2 rows")), "{printed}");
        assert!(stderr.contains("there may be more"), "{stderr}");
    }
    assert_eq!(env.text("select count(*)::text from postrider.timer join hashes using (key)").await?, "1");
    assert_eq!(env.text("select count(*)::text from postrider.cancellation").await?, "2");
    let again = emit(&env, "ada", "deleted", "").await?;
    let mut relay = env.start_relay().await?;
    assert_eq!(env.next_message().await?.message_id(), again);
    relay.wait_log(&id, LIMIT).await?;
    assert!(relay.log().iter().any(|line| line.contains(&id) && line.contains("an operator has erased it")));
    relay.expect_drain().await
}

#[tokio::test]
async fn a_discard_announces_the_unread_followers() -> Result<()> {
    let env = TestEnv::new("discard unread").await?;
    let operator = operator(&env).await?;
    let mut relay = env.start_relay().await?;
    emit(&env, "ada", "placed", "").await?;
    let head = emit(&env, "ada", "paid", r#", headers => '{"nested": []}'"#).await?;
    env.wait_acknowledged().await?;
    // A killed relay stores no checkpoint after the delivered event.
    relay.kill().await?;
    env.wait_slot_free().await?;
    for order in ["ada", "ada", "ada", "bob", "ada", "ada"] {
        emit(&env, order, "shipped", "").await?;
    }
    emit(&env, "ada", "reminder", ", due_at => now() + '1 day'").await?;

    let (printed, stderr) = expect(&operator, "quarantine retry --all --wait 1", 1).await?;
    assert!(
        printed.ends_with("1 waiting for a relay\n") && !stderr.contains("being sent"),
        "{printed}{stderr}"
    );
    for (selector, events) in [("--all", 6), ("--aggregate order/ada", 6), (&format!("--id {head}"), 1)] {
        let (_, preview) = expect(&operator, &format!("quarantine discard {selector}"), 2).await?;
        assert!(preview.contains(&format!("discarding loses {events} event")), "{preview}");
    }
    let (report, _) = expect(&operator, "quarantine discard --all --yes", 0).await?;
    assert!(report.contains("discard 6 events") && report.contains("\n1 discarded\n5 more"), "{report}");
    let mut relay = env.start_relay().await?;
    env.wait_states(&[&[("ada", "discarded"); 6][..], &[("ada", "scheduled")]].concat()).await?;
    relay.expect_drain().await
}
