//! `find --payload`: reads and prints one payload at a time, after the events have been found.

use postrider_config::Config;
use postrider_lookup::states::Event;
use postrider_lookup::states::judge::RowReader;
use postrider_postgres::quarantine::view;
use postrider_postgres::{Admin, RelayTarget, source};
use postrider_terminal::payload::Payload;
use postrider_terminal::table::escape_or_dash;
use postrider_terminal::{JsonArray, print};
use serde::Serialize;

/// One element of the `--json` output.
#[derive(Serialize)]
struct EventJson<'a> {
    #[serde(flatten)]
    event: &'a Event,
    #[serde(flatten)]
    payload: Payload,
}

/// Prints the payloads, or with `json` the whole events. An event whose row has been deleted meanwhile has no payload.
pub(super) async fn print_all(
    admin: &Admin,
    config: &Config,
    target: &RelayTarget,
    events: &[Event],
    now_us: i64,
    json: bool,
) -> anyhow::Result<()> {
    let outboxes = source::outboxes(admin, target, &config.outbox.columns()).await?;
    let (mut reader, mut array) = (RowReader::new(config), json.then(JsonArray::default));
    for event in events {
        let body = if let Some(place) = &event.place {
            let row = place.read(admin, &outboxes, event.id.as_deref()).await?;
            row.map(|row| reader.body(&row, now_us)).transpose()?.flatten()
        } else if let Some(position) = event.stored_at {
            view::parked_message(admin, target.slot(), position, true).await?.and_then(|message| message.body)
        } else {
            None
        };
        let payload = Payload::from(body);
        if let Some(array) = &mut array {
            array.print(&[EventJson { event, payload }])?;
        } else {
            print(&format!("\npayload of {}:\n", escape_or_dash(event.message_id.as_deref())))?;
            print(&payload.lines())?;
        }
    }
    array.map_or(Ok(()), JsonArray::end)
}
