//! Chooses the primary among the hosts of the connection string.
//!
//! A former primary that comes back unfenced still accepts writes. Every promotion starts a higher timeline, so the
//! primary on the highest timeline is the real one.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, timeout_at};

use super::admin::{Admin, QUERY_TIMEOUT};
use super::server::{Host, Server, Writable};
use super::socket::Endpoint;
use super::sqlstate::Operation;
use super::timeline::Primary;
use crate::error::{Error, Outage};

/// How long the other hosts may take once a primary has answered. A slower host on a higher timeline is found
/// later by [`Admin::wait_until_superseded`].
const SLOW_HOST_GRACE: Duration = Duration::from_millis(300);
/// How often each of the other hosts is asked whether it has been promoted.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before reconnecting to a watched host.
const WATCH_RECONNECT: Duration = Duration::from_secs(2);
/// The pause between the logins that show where a session's own address leads. Two of them fit in 30 s. They rarely
/// coincide with the relay's other periodic logins, which may need the last free connection.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(13);
/// The pause between logins once one of them has reached another primary.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this many such logins in a row, the address has left the session's server. An address that chooses between two
/// servers at random causes that once in a million times.
const STRAY_LOGINS: u32 = 20;

impl Admin {
    /// Connects to all hosts concurrently and keeps the primary with the highest timeline. The order of the hosts
    /// decides between equal timelines and between different clusters.
    ///
    /// A timeline below one that `server` or a clone of it has already seen is refused.
    pub async fn connect(server: &Server) -> Result<Admin, Error> {
        Ok(Self::connect_timed(server).await?.admin)
    }

    /// Like [`Self::connect`], but also measures the login.
    pub(crate) async fn connect_timed(server: &Server) -> Result<Login, Error> {
        let (mut best, mut problem, mut outages) = (None::<Login>, None, Vec::new());
        for result in probe(server).await {
            match result.and_then(|login| Ok(Login { admin: login.admin.unless_superseded()?, ..login })) {
                Ok(login) => best = best.or(Some(login)),
                Err(Error::Outage(outage)) => outages.push(outage),
                Err(other) => problem = problem.or(Some(other)),
            }
        }
        // The combined outage has the condition of its last part, and a standby relay must recognize a connection limit.
        outages.sort_by_key(Outage::is_too_many_connections);
        let outage = outages
            .into_iter()
            .reduce(|earlier, last| Outage { message: format!("{earlier}; {last}"), ..last });
        // A rejection is fatal only if every host answered, because an unreachable one might accept the login.
        best.ok_or_else(|| {
            outage
                .map(Error::Outage)
                .or(problem)
                .unwrap_or_else(|| Error::outage("connect", "there is no host"))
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

    /// Watches this connection's address and the other hosts, and returns a description once one of them leads to a primary
    /// on a higher timeline. Logs a warning about any other second primary.
    pub fn wait_until_superseded(&self) -> impl Future<Output = String> + use<> {
        let server = &self.0.server;
        server.timelines.set_stray_address(None);
        let host = server.hosts.iter().find(|host| self.is_connected_to(host)).cloned();
        let moved = self
            .0
            .primary
            .clone()
            .zip(host)
            .map(|(ours, host)| Box::pin(watch_address(server.clone(), ours, host)));
        let promoted = self.wait_until_other_host_promoted();
        async move {
            tokio::select! {
                Some(description) = OptionFuture::from(moved) => description,
                description = promoted => description,
            }
        }
    }

    /// Like [`Self::wait_until_superseded`], for a caller whose own logins show where this connection's address leads.
    pub(crate) fn wait_until_other_host_promoted(&self) -> impl Future<Output = String> + use<> {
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

    /// The hosts of the connection string, except the connected one.
    pub fn other_hosts(&self) -> impl Iterator<Item = &Host> {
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
    pub async fn connect_any_role(server: &Server, host: &Host) -> Result<Admin, Error> {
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
            return Err(Error::session_over(format!(
                "{} is now another cluster or timeline",
                self.endpoint()
            )));
        }
        match timelines.record(primary) {
            highest if highest > primary.timeline => Err(Error::Outage(format!(
                "{} is a former primary on timeline {}, and the cluster has moved to timeline {highest}; if you went \
                 back on purpose, restart the relay",
                self.endpoint(),
                primary.timeline
            ).into())),
            _ => Ok(self),
        }
    }
}

/// The consequence of a second primary, and what to do about it.
pub const TWO_PRIMARIES: &str = "the relay reads only the first, so events written to the second are not \
    delivered; shut the second down, or rewind it and make it a standby";

/// The message for two servers that both accept writes.
pub fn describe_two_primaries(endpoint: &str, ours: &Primary, host: &Host, theirs: &Primary) -> String {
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
                    Some(theirs) if theirs.supersedes(&ours) => {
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

/// Logs in to `host`, the address of `ours`, until it leads to a primary on a higher timeline. An open connection
/// cannot show that, because it stays with its server when a DNS name or a proxy moves.
///
/// If the address keeps leading to any other primary, either that or the session's server is the wrong one. The session
/// continues, and [`Server::stray_address`] reports the doubt.
async fn watch_address(server: Server, ours: Primary, host: Host) -> String {
    let (mut has_warned, mut stray_logins, mut pause) = (false, 0_u32, ADDRESS_INTERVAL);
    loop {
        sleep(std::mem::replace(&mut pause, ADDRESS_INTERVAL)).await;
        // A refused login or a standby proves nothing about the session's server.
        let Ok(admin) = Admin::connect_host(&server, &host).await else { continue };
        let Some(theirs) = &admin.0.primary else { continue };
        if theirs.supersedes(&ours) {
            server.timelines.record(theirs);
            return format!("{host} now leads to a server that was promoted to timeline {}", theirs.timeline);
        }
        // A session behind a pooler can outlast a restart of its server.
        if *theirs == ours || (admin.0.client.pooled && theirs.has_timeline_of(&ours)) {
            stray_logins = 0;
            server.timelines.set_stray_address(None);
            continue;
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                "{host} has led to another primary, which is not on a higher timeline of this cluster; the relay keeps \
                 its session, so restart it if it should use that server"
            );
        }
        stray_logins = stray_logins.saturating_add(1);
        if stray_logins < STRAY_LOGINS {
            pause = RECHECK_INTERVAL;
        } else if stray_logins == STRAY_LOGINS {
            let problem = format!(
                "{host} keeps leading to another primary than the one that this relay reads, and events written there \
                 are not delivered; restart the relay if the application uses that server, and otherwise correct the address"
            );
            tracing::warn!("not ready: {problem}");
            server.timelines.set_stray_address(Some(problem));
        }
    }
}

/// A connection to a primary.
pub(crate) struct Login {
    pub(crate) admin: Admin,
    /// The duration of this login alone, without any wait for other hosts or for a promotion.
    pub(crate) took: Duration,
}

/// Tries every host and records the timelines found. Returns the latest result of each, in the order of the hosts.
///
/// A silent host may be a slow primary, so it gets its whole timeout. Meanwhile the others are asked repeatedly, because
/// one of them may be promoted.
async fn probe(server: &Server) -> Vec<Result<Login, Error>> {
    let attempt = |index: usize, pause: Option<Duration>| async move {
        if let Some(pause) = pause {
            sleep(pause).await;
        }
        let started = Instant::now();
        let result =
            Admin::connect_host(server, &server.hosts[index]).await.and_then(Admin::unless_superseded);
        (index, result.map(|admin| Login { admin, took: started.elapsed() }))
    };
    let mut attempts = FuturesUnordered::new();
    for index in 0..server.hosts.len() {
        attempts.push(attempt(index, None));
    }
    let (mut results, mut deadline) = (BTreeMap::new(), None);
    while results.len() < server.hosts.len() {
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, attempts.next()).await.ok().flatten(),
            None => attempts.next().await,
        };
        let Some((index, result)) = next else { break };
        if result.is_ok() {
            deadline.get_or_insert_with(|| Instant::now() + SLOW_HOST_GRACE);
        } else if matches!(result, Err(Error::Outage(_))) {
            attempts.push(attempt(index, Some(WATCH_INTERVAL)));
        }
        results.insert(index, result);
    }
    results.into_values().collect()
}
