//! Decides whether a configuration has one of the recorded brokers.
//!
//! RabbitMQ tells a client no stable identity. Its `cluster_name` defaults to the name of the node that answers, so it differs
//! between the nodes of a cluster, and changes with a container's host name. The address changes with a proxy or with TLS.
//! Either is therefore enough, and a relay records each address and name with which it has connected.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Identity;
use crate::error::{FatalProblem, Reason};

/// The number of addresses, and of names, that are kept for a broker. This is far more than a cluster has nodes.
const KEPT: usize = 32;

/// A virtual host, and what is known about its broker. The addresses are only compared, and never connected to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Broker {
    /// The virtual host.
    pub vhost: String,
    /// Each `host:port` in lower case, with the newest last.
    pub addresses: Vec<String>,
    /// The values of the server property `cluster_name`. Those of a configuration are unknown until its broker has answered.
    pub names: Vec<String>,
}

/// How a configuration's broker relates to the recorded ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// It is one of them, or none is recorded.
    Same,
    /// Only its name can tell, and that is not known yet.
    Unknown,
    /// It is none of them.
    Different(FatalProblem),
}

impl Broker {
    /// Whether both have the same virtual host, and share an address or a name.
    pub fn is_same(&self, other: &Self) -> bool {
        let overlap = |ours: &[String], theirs: &[String]| ours.iter().any(|value| theirs.contains(value));
        self.vhost == other.vhost
            && (overlap(&self.addresses, &other.addresses) || overlap(&self.names, &other.names))
    }

    /// Adds a name that the broker has announced. Returns whether it is new.
    pub fn add_name(&mut self, name: &str) -> bool {
        add(&mut self.names, name)
    }

    /// Adds the addresses and names of `other`.
    pub fn merge(&mut self, other: &Self) {
        for address in &other.addresses {
            add(&mut self.addresses, address);
        }
        for name in &other.names {
            add(&mut self.names, name);
        }
    }
}

fn add(values: &mut Vec<String>, value: &str) -> bool {
    let is_new = !values.iter().any(|known| known == value);
    if is_new {
        values.push(value.to_owned());
        values.drain(..values.len().saturating_sub(KEPT));
    }
    is_new
}

impl fmt::Display for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the virtual host {:?} at {}", self.vhost, self.addresses.join(", ").escape_debug())?;
        if !self.names.is_empty() {
            write!(f, " (cluster {})", self.names.join(", ").escape_debug())?;
        }
        Ok(())
    }
}

impl Identity {
    /// Compares the broker of the relay `slot`'s configuration with the record.
    pub fn compare(&self, slot: &str, configured: &Broker) -> Comparison {
        if self.brokers.is_empty() || self.brokers.iter().any(|broker| broker.is_same(configured)) {
            return Comparison::Same;
        }
        let has_names = |broker: &Broker| broker.vhost == configured.vhost && !broker.names.is_empty();
        if configured.names.is_empty() && self.brokers.iter().any(has_names) {
            return Comparison::Unknown;
        }
        let recorded: Vec<_> = self.brokers.iter().map(Broker::to_string).collect();
        let what = format!(
            "the relay {slot} of this database belongs to {}, but the configuration has {configured}",
            recorded.join(" and to ")
        );
        let why = "the database may be a copy, whose events must not be sent again. Check postgres.url and rabbitmq.url. If it is a copy, \
            run `postrider identity new --yes`, which gives up its unsent events. If it is the original, and was restored or \
            has moved to this broker, run `postrider identity keep --yes`";
        Comparison::Different(FatalProblem::new(Reason::OtherBroker, what, why))
    }

    /// The brokers to record once a relay has connected, if they change. Only an operator adds a second broker.
    pub(super) fn after_connecting(&self, connected: &Broker) -> Option<Vec<Broker>> {
        if self.brokers.is_empty() {
            return Some(vec![connected.clone()]);
        }
        let mut brokers = self.brokers.clone();
        brokers.iter_mut().find(|broker| broker.is_same(connected))?.merge(connected);
        (brokers != self.brokers).then_some(brokers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `VHOST|ADDRESSES|NAMES`.
    fn broker(text: &str) -> Broker {
        let parts: Vec<&str> = text.split('|').collect();
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        Broker { vhost: parts[0].to_owned(), addresses: list(parts[1]), names: list(parts[2]) }
    }

    fn recorded(brokers: &[&str]) -> Identity {
        Identity { brokers: brokers.iter().map(|text| broker(text)).collect(), ..Identity::default() }
    }

    #[test]
    fn a_broker_is_recognized_by_an_address_or_a_name() {
        let identity = recorded(&["shop|a:5672 b:5672|rabbit@a", "site|z:5672|"]);
        for (case, configured, expected) in [
            ("unchanged, and down", "shop|a:5672 b:5672|", "same"),
            ("another order and a further node", "shop|c:5672 b:5672 a:5672|rabbit@c", "same"),
            ("a recreated container", "shop|a:5672|rabbit@3f9c", "same"),
            ("TLS on another port", "shop|a:5671|rabbit@a", "same"),
            ("a load balancer", "shop|balancer:5672|rabbit@b rabbit@a", "same"),
            ("the second site", "site|z:5672|rabbit@z", "same"),
            ("a new address that has not answered", "shop|balancer:5672|", "unknown"),
            ("another virtual host", "staging|a:5672|", "different"),
            ("another virtual host that has answered", "staging|a:5672|rabbit@a", "different"),
            ("another broker", "shop|staging:5672|rabbit@staging", "different"),
            ("another broker on the same host", "shop|a:5673|staging@a", "different"),
            ("one site's address with the other's virtual host", "site|a:5672|", "different"),
        ] {
            let configured = broker(configured);
            let found = match identity.compare("postrider", &configured) {
                Comparison::Same => "same",
                Comparison::Unknown => "unknown",
                Comparison::Different(problem) => {
                    let mut both = identity.brokers.iter().chain([&configured]);
                    assert!(both.all(|broker| problem.what.contains(&broker.to_string())), "{problem}");
                    assert_eq!(identity.after_connecting(&configured), None, "{case}");
                    "different"
                }
            };
            assert_eq!(found, expected, "{case}");
            assert_eq!(Identity::default().compare("postrider", &configured), Comparison::Same, "{case}");
        }
    }

    #[test]
    fn relays_with_different_nodes_add_to_one_record() {
        let mut identity = Identity::default();
        let relays = ["/|a:1 b:1|rabbit@a", "/|b:1 c:1|rabbit@c", "/|balancer:1|rabbit@c"].map(broker);
        for relay in &relays {
            identity.brokers = identity.after_connecting(relay).expect("a change");
        }
        assert_eq!(identity, recorded(&["/|a:1 b:1 c:1 balancer:1|rabbit@a rabbit@c"]));
        assert!(relays.iter().all(|relay| identity.after_connecting(relay).is_none()));
    }

    #[test]
    fn only_the_latest_names_are_kept() {
        let mut broker = broker("/|a:1|");
        for container in 0..=KEPT {
            assert!(broker.add_name(&container.to_string()));
        }
        assert_eq!((broker.names.len(), &*broker.names[0]), (KEPT, "1"));
    }
}
