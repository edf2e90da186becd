//! Names the likely mistake in a URL that does not lead to an AMQP broker.
//!
//! The advice follows from the port, the scheme, and how far the connection got. Once the server has greeted the client as
//! an AMQP broker, the port and the scheme are right, and there is no advice.

use std::io;

use crate::endpoint::Endpoint;
use crate::outage::Outage;

/// How a connection failed before the broker's greeting, `connection.start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    /// The error has a cause of its own, such as a refused connection or an invalid certificate.
    Explained,
    /// The server accepted the connection, and then closed it or stayed silent.
    NoAnswer,
    /// The server's answer to a TLS handshake is not TLS.
    NotTls,
    /// The server's answer to the protocol header is not AMQP 0-9-1.
    NotAmqp,
}

impl Symptom {
    /// Classifies an I/O error on an established TCP connection.
    pub(crate) fn of(error: &io::Error) -> Self {
        match error.get_ref().and_then(|wrapped| wrapped.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => Self::NotTls,
            Some(_) => Self::Explained,
            None => Self::NoAnswer,
        }
    }

    /// Appends the likely mistake, if there is one, to the outage.
    pub(crate) fn explain(self, outage: Outage, endpoint: &Endpoint) -> Outage {
        match self.mistake(endpoint.port, endpoint.tls.is_some()) {
            Some(mistake) => Outage::new(outage.kind, format!("{outage}; {mistake}")),
            None => outage,
        }
    }

    fn mistake(self, port: u16, has_tls: bool) -> Option<String> {
        const PORTS: &str = "(the default port is 5672 for amqp and 5671 for amqps)";
        if let Some(service) = other_service(port) {
            return Some(format!("port {port} normally belongs to {service}, so check the URL {PORTS}"));
        }
        let mistake = match (self, port, has_tls) {
            (_, 5671, false) => {
                "port 5671 normally expects TLS, so the URL's scheme should probably be amqps://"
            }
            (Self::NotTls, ..) => {
                "the server does not use TLS on this port, so check the URL's scheme and port"
            }
            (_, 5672, true) => "port 5672 normally has no TLS, so check the URL's scheme and port",
            (Self::NotAmqp, _, false) => {
                "the server's answer is not AMQP 0-9-1, so check the URL's port, or use amqps:// if that port expects TLS"
            }
            (Self::NotAmqp, _, true) => "the server's answer is not AMQP 0-9-1, so check the URL's port",
            // On the usual port, a broker that is down behind its proxy is more likely than a mistake.
            (Self::Explained, ..) | (Self::NoAnswer, 5671 | 5672, _) => return None,
            // A TLS listener may reset the connection before its alert is read.
            (Self::NoAnswer, _, false) => {
                "no AMQP broker has answered; unless it is down, the URL has the port of another service, such as the \
                 management API, or needs amqps:// because that port expects TLS"
            }
            (Self::NoAnswer, _, true) => {
                "no AMQP broker has answered; unless it is down, the URL has the port of another service, such as the \
                 management API"
            }
        };
        Some(format!("{mistake} {PORTS}"))
    }
}

/// The service whose default port this is, among those that are easily taken for the broker's.
fn other_service(port: u16) -> Option<&'static str> {
    Some(match port {
        80 | 443 => "a web server, such as that of the management API",
        15671 | 15672 => "RabbitMQ's management API",
        15691 | 15692 => "RabbitMQ's Prometheus endpoint",
        5551 | 5552 => "RabbitMQ's stream protocol",
        1883 | 8883 | 15675 => "MQTT",
        61613 | 61614 | 15674 => "STOMP",
        4369 | 25672 => "the communication between RabbitMQ's nodes",
        5432 => "PostgreSQL",
        6432 => "PgBouncer",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_follows_from_the_port_the_scheme_and_the_symptom() {
        for (symptom, port, has_tls, expected) in [
            (Symptom::NoAnswer, 15672, false, Some("belongs to RabbitMQ's management API")),
            (Symptom::NotTls, 15672, true, Some("belongs to RabbitMQ's management API")),
            (Symptom::Explained, 5432, false, Some("belongs to PostgreSQL")),
            (Symptom::NotAmqp, 5671, false, Some("should probably be amqps://")),
            (Symptom::Explained, 5672, true, Some("normally has no TLS")),
            (Symptom::NoAnswer, 30000, true, Some("the port of another service")),
            (Symptom::NoAnswer, 5672, false, None),
            (Symptom::NoAnswer, 5671, true, None),
            (Symptom::Explained, 30000, true, None),
        ] {
            let found = symptom.mistake(port, has_tls);
            assert_eq!(found.is_some(), expected.is_some(), "{symptom:?} {port}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{symptom:?} {port}");
        }
    }
}
