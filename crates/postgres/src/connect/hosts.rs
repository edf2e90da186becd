//! Chooses the primary among the hosts of the connection string.
//!
//! A former primary that comes back unfenced still accepts writes. Every promotion starts a higher timeline, so the
//! primary on the highest timeline is the real one.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, timeout_at};

use super::admin::{Admin, QUERY_TIMEOUT};
use super::server::{Host, Server, Writable};
use super::socket::Endpoint;
use super::sqlstate::Operation;
use super::timeline::Primary;
use crate::error::{Condition, Error};

/// How long the other hosts may take once a primary has answered. A slower host on a higher timeline is found
/// later by [`Admin::wait_until_superseded`].
const SLOW_HOST_GRACE: Duration = Duration::from_millis(300);
/// How often each of the other hosts is asked whether it has been promoted.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before reconnecting to a watched host.
const WATCH_RECONNECT: Duration = Duration::from_secs(2);

impl Admin {
    /// Connects to all hosts concurrently and keeps the primary with the highest timeline. The order of the hosts
    /// decides between equal timelines and between different clusters.
    ///
    /// A timeline below one that `server` or a clone of it has already seen is refused.
    pub async fn connect(server: &Server) -> Result<Admin, Error> {
        let (mut best, mut problem, mut outages) = (None::<Admin>, None, Vec::new());
        for result in probe(server).await {
            match result.and_then(Admin::unless_superseded) {
                Ok(admin) => best = best.or(Some(admin)),
                Err(outage @ Error::Outage(_)) => outages.push(outage),
                Err(other) => problem = problem.or(Some(other)),
            }
        }
        // The combined error has the SQLSTATE of its last part, and a standby relay must recognize a connection limit.
        outages.sort_by_key(Error::is_too_many_connections);
        let outages: Vec<_> = outages.iter().map(Error::to_string).collect();
        // A rejection is fatal only if every host answered, because an unreachable one might accept the login.
        best.ok_or_else(|| {
            problem.filter(|_| outages.is_empty()).unwrap_or_else(|| Error::Outage(outages.join("; ")))
        })
    }

    /// Settings that reach only this host, and only while it has the same cluster and timeline. Use them for all
    /// connections of a replication session, because a WAL position means something else on another timeline.
    pub fn pinned_server(&self) -> Server {
        let mut server = self.0.server.clone();
        server.hosts.retain(|host| self.is_connected_to(host));
        server.hosts.truncate(1);
        server.timelines.pinned.clone_from(&self.0.primary);
        server
    }

    /// Watches the other hosts and returns a description once one of them is a primary on a higher timeline. Logs a
    /// warning about any other second primary.
    pub fn wait_until_superseded(&self) -> impl Future<Output = String> + use<> {
        let watch = |host: &Host| {
            Some(watch_host(self.0.server.clone(), self.endpoint(), self.0.primary.clone()?, host.clone()))
        };
        let mut watches: FuturesUnordered<_> = self.other_hosts().filter_map(watch).collect();
        async move {
            match watches.next().await {
                Some(description) => description,
                None => std::future::pending().await,
            }
        }
    }

    /// Whether the connection string lists hosts besides this one.
    pub fn has_other_hosts(&self) -> bool {
        self.other_hosts().next().is_some()
    }

    pub(crate) fn other_hosts(&self) -> impl Iterator<Item = &Host> {
        self.0.server.hosts.iter().filter(|host| !self.is_connected_to(host))
    }

    fn is_connected_to(&self, host: &Host) -> bool {
        match (&self.0.endpoint, host) {
            (Endpoint::Tcp { address, name, .. }, Host::Tcp(host, ip, port)) => {
                name == host && address.port() == *port && ip.is_none_or(|ip| ip == address.ip())
            }
            (Endpoint::Unix { folder, port }, Host::Unix(host, host_port)) => {
                (folder, port) == (host, host_port)
            }
            _ => false,
        }
    }

    /// Connects to `host` whether it is a primary or a standby.
    pub(crate) async fn connect_any_role(server: &Server, host: &Host) -> Result<Admin, Error> {
        let mut server = server.clone();
        server.writable = Writable::NotRequired;
        Self::connect_host(&server, host).await
    }

    pub(crate) async fn read_primary(&self) -> Result<Option<Primary>, Error> {
        self.with_timeout("read the timeline", Operation::Relay, QUERY_TIMEOUT, Primary::read(&self.0.client))
            .await
    }

    fn unless_superseded(self) -> Result<Admin, Error> {
        let Some(primary) = &self.0.primary else { return Ok(self) };
        let timelines = &self.0.server.timelines;
        if timelines.pinned.as_ref().is_some_and(|pinned| !pinned.has_timeline_of(primary)) {
            return Err(Error::with_condition(
                Condition::SessionOver,
                format!("{} is now another cluster or timeline", self.endpoint()),
            ));
        }
        match timelines.record(primary) {
            highest if highest > primary.timeline => Err(Error::Outage(format!(
                "{} is a former primary on timeline {}, and the cluster has moved to timeline {highest}; if you went \
                 back on purpose, restart the relay",
                self.endpoint(),
                primary.timeline
            ))),
            _ => Ok(self),
        }
    }
}

/// The consequence of a second primary, and what to do about it.
pub(crate) const TWO_PRIMARIES: &str = "the relay reads only the first, so events written to the second are not \
    delivered; shut the second down, or rewind it and make it a standby";

pub(crate) fn describe_two_primaries(
    endpoint: &str,
    ours: &Primary,
    host: &Host,
    theirs: &Primary,
) -> String {
    let (first, second) = (ours.timeline, theirs.timeline);
    format!("there are two primaries, {endpoint} on timeline {first} and {host} on timeline {second}")
}

/// Polls `host` until it is a primary on a higher timeline than `ours`, the server at `endpoint`.
async fn watch_host(server: Server, endpoint: String, ours: Primary, host: Host) -> String {
    let mut warned = None;
    loop {
        if let Ok(other) = Admin::connect_any_role(&server, &host).await {
            while let Ok(primary) = other.read_primary().await {
                match primary.filter(|primary| primary.system_identifier == ours.system_identifier) {
                    Some(theirs) if theirs.timeline > ours.timeline => {
                        server.timelines.record(&theirs);
                        return format!("{host} was promoted to timeline {}", theirs.timeline);
                    }
                    Some(theirs) if theirs != ours && warned.as_ref() != Some(&theirs) => {
                        let what = describe_two_primaries(&endpoint, &ours, &host, &theirs);
                        tracing::warn!("{what}: {TWO_PRIMARIES}");
                        warned = Some(theirs);
                    }
                    _ => {}
                }
                sleep(WATCH_INTERVAL).await;
            }
        }
        sleep(WATCH_RECONNECT).await;
    }
}

/// Tries every host and records the timelines found. The results are in the order of the hosts.
async fn probe(server: &Server) -> Vec<Result<Admin, Error>> {
    let mut attempts = FuturesUnordered::new();
    for (index, host) in server.hosts.iter().enumerate() {
        attempts.push(async move { (index, Admin::connect_host(server, host).await) });
    }
    let (mut results, mut deadline) = (Vec::new(), None);
    loop {
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, attempts.next()).await.ok().flatten(),
            None => attempts.next().await,
        };
        let Some((index, result)) = next else { break };
        let result = result.and_then(Admin::unless_superseded);
        if result.is_ok() {
            deadline.get_or_insert_with(|| Instant::now() + SLOW_HOST_GRACE);
        }
        results.push((index, result));
    }
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
