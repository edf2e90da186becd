//! Looks at the latest outbox rows, to learn whether the relay has routed them and which patterns select them.

use std::slice;
use std::time::{Duration, Instant};

use postrider_config::{Config, Consumer, build};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error, RelayTarget};
use postrider_relay::{MappingSettings, Position, rfc3339_us};

use crate::events::mapper::{RowMapper, messages_of, route_of};
use crate::events::{EventFilter, last_rows, searchable_outboxes};
use crate::evidence::{RowProof, find_events};
use crate::running_relay::outstanding_events;

/// The number of rows that count as recent.
const RECENT_ROWS: u32 = 1000;
/// A relay's position passes the rows in the order of their transactions, so the last few speak for the earlier ones.
const LAST_ROWS: u32 = 100;
const POLL: Duration = Duration::from_millis(200);

/// Lists the open transactions that have written to the table with the OID $1. Every role may read this.
const WRITERS: &str = "
select virtualtransaction from pg_locks where relation = $1::oid and mode = 'RowExclusiveLock'
  and database = (select oid from pg_database where datname = current_database())";

/// Waits until the relay has sent or stored the events that were written before `until_us`. Returns false after `limit`.
///
/// It does not wait for a table without event times, whose earlier rows cannot be told from the later ones.
pub async fn wait_until_routed(
    admin: &Admin,
    config: &Config,
    target: &RelayTarget,
    until_us: i64,
    limit: Duration,
) -> Result<bool, Error> {
    let outboxes = searchable_outboxes(admin, target, &target.mapping, &EventFilter::default()).await?;
    if outboxes.iter().any(|outbox| outbox.time().is_none()) {
        return Ok(true);
    }
    let writers = async || {
        let mut writers = Vec::new();
        for outbox in &outboxes {
            let rows = admin
                .query("look for writers", Operation::Operate, WRITERS, &[&outbox.oid.to_string()])
                .await?;
            writers.extend(rows.iter().map(|row| row.get::<_, String>(0)));
        }
        Ok::<_, Error>(writers)
    };
    let filter = EventFilter { until: rfc3339_us(until_us), ..EventFilter::default() };
    let (earlier, deadline) = (writers().await?, Instant::now() + limit);
    loop {
        if !writers().await?.iter().any(|writer| earlier.contains(writer)) {
            let ask_relay = async || outstanding_events(config).await;
            let found = Box::pin(find_events(
                admin,
                target,
                &target.mapping,
                &filter,
                LAST_ROWS,
                |_, _| {},
                ask_relay,
            ));
            if found.await?.rows.iter().all(|row| row.proof != RowProof::NotPassed) {
                return Ok(true);
            }
        }
        if Instant::now() >= deadline {
            return Ok(false);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The distinct routes of the latest rows.
pub struct RecentRoutes {
    /// The number of those rows.
    pub rows: usize,
    /// Each exchange with a routing key.
    pub routes: Vec<(String, String)>,
}

impl RecentRoutes {
    /// Maps the rows as the relay does. It ignores `outbox.only`, because a row can have changed since it was sent.
    pub async fn read(admin: &Admin, config: &Config) -> anyhow::Result<Self> {
        let (target, filter) = (build::target(config)?, EventFilter::default());
        let outboxes = searchable_outboxes(admin, &target, &target.mapping, &filter).await?;
        let mut mapper = RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(config) });
        let more = |_: &_| "null as unused".to_owned();
        let rows = last_rows(admin, &outboxes, &target.mapping, &filter, RECENT_ROWS, more, |row, _| {
            let event = mapper.map(&row, Position::default(), row.time_us.unwrap_or_default())?;
            let routes = event.iter().flat_map(messages_of).map(route_of);
            anyhow::Ok(
                routes.filter_map(|(exchange, key)| Some((exchange?.to_owned(), key?.to_owned()))).collect(),
            )
        });
        let rows = rows.await?.into_iter().collect::<anyhow::Result<Vec<Vec<_>>>>()?;
        let mut routes = rows.concat();
        routes.sort();
        routes.dedup();
        Ok(Self { rows: rows.len(), routes })
    }

    /// The consumer's patterns that select none of the rows. There are none if the outbox is empty.
    pub fn unmatched<'a>(&self, config: &Config, consumer: &'a Consumer) -> Vec<&'a String> {
        let selects = |pattern, (exchange, key): &(String, String)| {
            config.routes_to(consumer.exchange.as_deref(), slice::from_ref(pattern), exchange, key)
        };
        let is_unmatched = |pattern: &&'a String| !self.routes.iter().any(|route| selects(*pattern, route));
        consumer.bind.iter().filter(|_| !self.routes.is_empty()).filter(is_unmatched).collect()
    }
}
