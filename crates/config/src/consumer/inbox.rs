//! Where a consumer's inbox is, and which login reaches it.
//!
//! The password of `postgres.url` goes only to the server of that URL. An inbox on another server can share the user's name.

use postrider_credentials::{Password, libpq};
use postrider_postgres::Server;

use crate::syntax::without_context;
use crate::{ConfigError, SecretUrl};

/// The database that has a consumer's inbox.
#[derive(Clone, Debug)]
pub enum InboxLocation {
    /// The consumer has no inbox, or one that the relay's operators cannot reach.
    None,
    /// The database of the outbox.
    Outbox,
    Other(OtherDatabase),
}

/// A database that `inbox` names.
#[derive(Clone, Debug)]
pub struct OtherDatabase {
    address: Address,
    /// `postgres.url` and its password.
    outbox: Option<(SecretUrl, Option<Password>)>,
}

#[derive(Clone, Debug)]
enum Address {
    Name(String),
    Url { url: SecretUrl, names_user: bool, password: Option<Password> },
}

/// The login with which an inbox is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InboxLogin {
    /// That of `postgres.url`, because the inbox is on the same server.
    Same,
    /// A role of another server, which has the name of the user in `postgres.url`.
    SameName,
    /// An operator's, which `inbox` names.
    Own,
}

impl InboxLocation {
    /// Parses `true`, `false`, the name of a database or a connection string. No file is opened, because most commands never
    /// connect to an inbox. An error does not quote the text.
    pub(super) fn parse(text: &str, password: Option<Password>) -> Result<Self, String> {
        let address = match text {
            "" => return Err("inbox is empty; write false if the consumer has none".to_owned()),
            _ if text.contains([':', '=', '@', '/', ';']) => {
                let names_user =
                    libpq::check(text).map_err(|error| format!("inbox: {}", without_context(error)))?;
                Address::Url { url: SecretUrl::new(text), names_user, password }
            }
            _ if password.is_some() => return Err("inbox_password_file needs a URL in inbox".to_owned()),
            "true" => return Ok(Self::Outbox),
            "false" => return Ok(Self::None),
            _ => Address::Name(text.to_owned()),
        };
        Ok(Self::Other(OtherDatabase { address, outbox: None }))
    }

    /// Supplies `postgres.url`. If the environment has replaced that URL, the user may be another one, to whom
    /// `inbox_password_file` does not belong.
    pub(crate) fn follow(&mut self, url: &SecretUrl, password: Option<&Password>, is_replaced: bool) {
        let Self::Other(other) = self else { return };
        other.outbox = Some((url.clone(), password.cloned()));
        if is_replaced && let Address::Url { names_user: false, password, .. } = &mut other.address {
            *password = None;
        }
    }

    /// Whose login reaches the inbox.
    pub fn login(&self) -> InboxLogin {
        match self {
            Self::Other(OtherDatabase { address: Address::Url { names_user, .. }, .. }) => {
                if *names_user {
                    InboxLogin::Own
                } else {
                    InboxLogin::SameName
                }
            }
            _ => InboxLogin::Same,
        }
    }
}

impl OtherDatabase {
    pub(super) fn server(&self, consumer: &str) -> Result<Server, ConfigError> {
        let problem = |cause: &dyn std::fmt::Display| {
            ConfigError(format!("read the inbox of the consumer {consumer:?}: {cause}"))
        };
        let parse = |url: &SecretUrl| Server::parse(url.expose()).map_err(|error| problem(&error));
        let (server, password) = match (&self.address, &self.outbox) {
            (Address::Name(_), None) => {
                return Err(problem(&"it is on the server of postgres.url, which is not set"));
            }
            (Address::Name(name), Some((url, password))) => (parse(url)?.for_database(name), password),
            (Address::Url { url, names_user: false, password }, Some((outbox, _))) => {
                (parse(url)?.or_user(parse(outbox)?.user()), password)
            }
            (Address::Url { url, password, .. }, _) => (parse(url)?, password),
        };
        let server = server.with_url_name("consumer.inbox").allow_pooler();
        Ok(match password {
            Some(password) => server.with_password(password.clone()),
            None => server,
        })
    }
}
