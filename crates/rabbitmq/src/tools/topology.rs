//! Declares a consumer's queues for `postrider queue declare`.
//!
//! All existing objects are checked before any is created, so a conflict leaves the broker unchanged.

pub(crate) mod exchange_type;
pub(crate) mod history;
pub(crate) mod length;
mod plan;
pub(crate) mod refill;
pub(crate) mod unbind;

use lapin::ExchangeKind;
use lapin::options::{ExchangeBindOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use postrider_relay::{Quotes, ShellCommand};
use tokio::time::timeout;

use super::connection::LapinConnection;
use super::lapin_error::{describe, reply_code};
use super::queue_status::queue_status;
use crate::outage::Outage;
use crate::protocol::handshake::major_version;
use crate::settings::Settings;

use plan::{CONSISTENT_HASH, parking_queue};
pub use plan::{OWNER_ARGUMENT, Partitions, Topology, TopologyObject};

/// Disables the delivery limit on RabbitMQ 4.
const NO_LIMIT: i32 = -1;
/// RabbitMQ 3 takes -1 literally and drops a message on its first requeue. Omitting the argument would give the
/// queue a limit of 20 after an upgrade.
const NO_LIMIT_BEFORE_4: i32 = i32::MAX;
/// Follows a refusal with the code 403.
const PERMISSIONS: &str = "; the user needs configure, write and read permission on the queues and exchanges, and write \
    permission on amq.default. For described consumers, postrider consumers apply --operator USER provides them";

/// An object of the topology and whether it already existed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Declaration {
    /// The object.
    pub object: TopologyObject,
    /// `None` for a binding, because AMQP cannot query bindings. The binding of a partition has `Some(true)` if it
    /// was left as it is, because the partitions are in use.
    pub existed: Option<bool>,
}

/// Why a topology was not declared. The message completes "failed to …".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopologyError {
    /// The broker is unavailable.
    #[error(transparent)]
    Outage(#[from] Outage),
    /// A name or pattern is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The broker refused an object, or an existing one conflicts with it. The message includes the fix.
    #[error("{0}")]
    Refused(String),
}

/// Creates the missing objects of `topology` behind `settings.exchange`. With `dry_run`, it only checks.
pub async fn declare_topology(
    settings: &Settings,
    topology: &Topology,
    dry_run: bool,
) -> Result<Vec<Declaration>, TopologyError> {
    let objects = topology.objects(settings);
    if let Some((object, problem)) = objects.iter().find_map(|object| Some((object, object.name_problem()?)))
    {
        return Err(TopologyError::Invalid(format!("declare {object}: {problem}")));
    }
    let broker = Box::pin(LapinConnection::connect_any(settings)).await?;
    let delivery_limit = match major_version(&broker.endpoint, settings).await? {
        Some(4..) => NO_LIMIT,
        _ => NO_LIMIT_BEFORE_4,
    };
    let client = Client { broker, settings, delivery_limit };
    let result = client.apply(topology, objects, dry_run).await;
    client.broker.close(settings.confirm_timeout).await;
    result
}

struct Client<'a> {
    broker: LapinConnection,
    settings: &'a Settings,
    delivery_limit: i32,
}

/// The reply code and text with which the broker refused a request.
type Refusal = (u16, String);

impl Client<'_> {
    async fn apply(
        &self,
        topology: &Topology,
        objects: Vec<TopologyObject>,
        dry_run: bool,
    ) -> Result<Vec<Declaration>, TopologyError> {
        self.check_partition_count(topology).await?;
        let mut declarations = Vec::new();
        for object in objects {
            let existed = match &object {
                TopologyObject::Queue { parking, .. } if topology.owner.is_some() => {
                    let exists = self.exists(&object).await?;
                    if let Some(parking) = parking.as_ref().filter(|_| exists)
                        && !self.has_our_settings(&object).await?
                    {
                        // Another tool has declared the queue, and has decided where its rejected messages go.
                        let unused = TopologyObject::Queue { name: parking.clone(), parking: None };
                        declarations.retain(|declaration: &Declaration| declaration.object != unused);
                    }
                    Some(exists)
                }
                _ => self.check(&object).await?,
            };
            declarations.push(Declaration { object, existed });
        }
        self.protect_partitions(topology, &mut declarations).await?;
        for Declaration { object, existed } in &declarations {
            if !dry_run
                && *existed != Some(true)
                && let Some(refusal) = self.declare(object, false, self.delivery_limit).await?
            {
                return Err(explain(object, refusal));
            }
        }
        Ok(declarations)
    }

    /// Refuses to change the number of partitions, which would move aggregates while their events are queued.
    async fn check_partition_count(&self, topology: &Topology) -> Result<(), TopologyError> {
        let has_queue = async |name| self.exists(&TopologyObject::Queue { name, parking: None }).await;
        let partitioned = has_queue(topology.partition(0)).await?;
        let existing = match topology.partitions.as_ref().map(|partitions| partitions.count.get()) {
            None if partitioned && !has_queue(topology.queue.clone()).await? => "partitions",
            Some(_) if !partitioned && has_queue(topology.queue.clone()).await? => "no partitions",
            Some(count) if has_queue(topology.partition(count)).await? => "more partitions",
            // A partition that was deleted by mistake has left its parking queue behind.
            Some(count)
                if partitioned
                    && !has_queue(topology.partition(count - 1)).await?
                    && !has_queue(parking_queue(&topology.partition(count - 1))).await? =>
            {
                "fewer partitions"
            }
            _ => return Ok(()),
        };
        Err(TopologyError::Refused(format!(
            "declare queue {:?}: it already exists with {existing}, and changing their number would reorder \
             events. Keep the number, or stop the relay, let the queues drain and delete them first",
            topology.queue
        )))
    }

    /// Leaves the routing among the partitions as it is while they are in use. Binding a partition moves aggregates
    /// to it, whose new events would overtake those that are still queued.
    async fn protect_partitions(
        &self,
        topology: &Topology,
        declarations: &mut [Declaration],
    ) -> Result<(), TopologyError> {
        if topology.partitions.is_none() {
            return Ok(());
        }
        let (mut missing, mut in_use) = (Vec::new(), None);
        for Declaration { object, existed } in &*declarations {
            match (object, existed) {
                (
                    TopologyObject::Queue { parking: Some(_), .. }
                    | TopologyObject::Exchange { hash_header: Some(_), .. },
                    Some(false),
                ) => missing.push(object),
                (TopologyObject::Queue { name, parking: Some(_) }, Some(true))
                    if in_use.is_none() && self.is_in_use(name).await? =>
                {
                    in_use = Some(name);
                }
                _ => {}
            }
        }
        let Some(in_use) = in_use else { return Ok(()) };
        if !missing.is_empty() {
            return Err(TopologyError::Refused(repair_steps(topology, &missing, in_use)));
        }
        for Declaration { object, existed } in declarations {
            if matches!(object, TopologyObject::Binding { to_exchange: false, .. }) {
                *existed = Some(true);
            }
        }
        Ok(())
    }

    /// Returns whether the queue may hold messages. Its length omits those that a consumer has not acknowledged.
    async fn is_in_use(&self, queue: &str) -> Result<bool, Outage> {
        let status = self.status(queue).await?;
        Ok(status.message_count() > 0 || status.consumer_count() > 0)
    }

    /// The queue must exist.
    async fn status(&self, queue: &str) -> Result<lapin::Queue, Outage> {
        let request = async {
            let channel = self.broker.connection.create_channel().await?;
            let passive = QueueDeclareOptions { passive: true, ..Default::default() };
            let status =
                queue_status(|| channel.queue_declare(queue.into(), passive, FieldTable::default())).await?;
            channel.close(200, ShortString::default()).await?;
            Ok::<_, lapin::Error>(status)
        };
        let limit = self.settings.confirm_timeout;
        timeout(limit, request)
            .await
            .map_err(|_| Outage::silent(&format!("look into queue {queue:?}"), limit))?
            .map_err(|error| self.broker.lost(&error))
    }

    /// Returns whether the object exists, and fails if it does with other settings.
    async fn check(&self, object: &TopologyObject) -> Result<Option<bool>, TopologyError> {
        if matches!(object, TopologyObject::Binding { .. }) {
            return Ok(None);
        }
        let exists = self.exists(object).await?;
        // Any type will do for the relay's exchange, and redeclaring it would need another permission.
        if matches!(object, TopologyObject::Exchange { hash_header: None, .. }) {
            if !exists && !self.settings.declare {
                return Err(TopologyError::Refused(format!(
                    "find {object}: create it, or set rabbitmq.declare = true"
                )));
            }
        } else if exists && let Some((code, text)) = self.declare(object, false, self.delivery_limit).await? {
            if code != 406 {
                return Err(explain(object, (code, text)));
            }
            // The queue may have been declared before the broker was upgraded.
            if self.declare(object, false, NO_LIMIT_BEFORE_4).await?.is_some() {
                return Err(TopologyError::Refused(format!(
                    "declare {object}: it already exists with different settings, which RabbitMQ cannot change \
                     ({text}). Nothing was modified. To replace it, stop the relay first, because a deleted queue \
                     misses events. Then delete it once it is empty, and repeat this command. Or choose another name"
                )));
            }
        }
        Ok(Some(exists))
    }

    /// The queue must exist. It may have been declared before the broker was upgraded.
    async fn has_our_settings(&self, queue: &TopologyObject) -> Result<bool, Outage> {
        Ok(self.declare(queue, false, self.delivery_limit).await?.is_none()
            || self.declare(queue, false, NO_LIMIT_BEFORE_4).await?.is_none())
    }

    async fn exists(&self, object: &TopologyObject) -> Result<bool, TopologyError> {
        match self.declare(object, true, self.delivery_limit).await? {
            None => Ok(true),
            Some((404, _)) => Ok(false),
            Some(refusal) => Err(explain(object, refusal)),
        }
    }

    /// Sends one declaration. It uses a new channel, because a refusal closes it.
    async fn declare(
        &self,
        object: &TopologyObject,
        passive: bool,
        delivery_limit: i32,
    ) -> Result<Option<Refusal>, Outage> {
        let arguments = object.arguments(delivery_limit);
        let short = |text: &str| ShortString::from(text);
        let request = async {
            let channel = self.broker.connection.create_channel().await?;
            match object {
                TopologyObject::Exchange { name, kind, .. } => {
                    let options = ExchangeDeclareOptions { durable: true, passive, ..Default::default() };
                    let kind = ExchangeKind::Custom(kind.clone());
                    channel.exchange_declare(short(name), kind, options, arguments).await?;
                }
                TopologyObject::Queue { name, .. } => {
                    let options = QueueDeclareOptions { durable: true, passive, ..Default::default() };
                    channel.queue_declare(short(name), options, arguments).await?;
                }
                TopologyObject::Binding { source, destination, to_exchange, key, .. } => {
                    let (to, from, key) = (short(destination), short(source), short(key));
                    if *to_exchange {
                        channel
                            .exchange_bind(to, from, key, ExchangeBindOptions::default(), arguments)
                            .await?;
                    } else {
                        channel.queue_bind(to, from, key, QueueBindOptions::default(), arguments).await?;
                    }
                }
            }
            channel.close(200, ShortString::default()).await
        };
        let limit = self.settings.confirm_timeout;
        let result =
            timeout(limit, request).await.map_err(|_| Outage::silent(&format!("declare {object}"), limit))?;
        let Err(error) = result else { return Ok(None) };
        match reply_code(&error) {
            Some(code) => Ok(Some((code, describe(&error)))),
            None => Err(self.broker.lost(&error)),
        }
    }
}

/// Explains how to restore the missing parts of a partitioned queue that is in use.
fn repair_steps(topology: &Topology, missing: &[&TopologyObject], in_use: &str) -> String {
    let mut steps = vec!["Stop the standby relays, and then the active one.".to_owned()];
    // A consumer reads no partition while one is missing. Nothing is routed to a queue that is bound in this way.
    steps.extend(missing.iter().filter_map(|object| match object {
        TopologyObject::Queue { name, .. } => {
            let declare = ShellCommand::new("postrider queue declare").quotes(Quotes::Single).argument(name);
            Some(format!(
                "Let the consumers subscribe again: {}",
                declare.flags("--exchange amq.direct --bind unused")
            ))
        }
        _ => None,
    }));
    steps.push("Wait until all partitions are empty, and stop the consumers.".to_owned());
    steps.push("Repeat this command, and start the consumers and the relays.".to_owned());
    let steps: Vec<_> =
        (1..).zip(steps).map(|(number, step): (u32, _)| format!("  {number}. {step}")).collect();
    let missing: Vec<_> = missing.iter().map(ToString::to_string).collect();
    format!(
        "declare queue {:?}: it lacks {}, and {in_use:?} has messages or consumers. Changing the partitions now \
         would reorder events, so nothing was modified. To repair it:\n{}",
        topology.queue,
        missing.join(" and "),
        steps.join("\n")
    )
}

/// Adds the likely fix to a refusal.
fn explain(object: &TopologyObject, (code, text): Refusal) -> TopologyError {
    let fix = if code == 403 {
        PERMISSIONS
    } else if text.contains(CONSISTENT_HASH) {
        "; run `rabbitmq-plugins enable rabbitmq_consistent_hash_exchange` on every node"
    } else {
        ""
    };
    TopologyError::Refused(format!("declare {object}: {text}{fix}"))
}
