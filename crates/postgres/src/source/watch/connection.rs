//! The one connection that all parts of a waiting relay share.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::task::JoinSet;

use crate::connect::admin::{Admin, Session};
use crate::connect::server::Server;
use crate::error::Error;

/// A connection to one primary. Unless it is [kept](Self::keep), it is open only while somebody uses it.
pub(super) struct SharedConnection {
    server: Server,
    /// The lock is held during a login, so that two users do not compete for the last free connection.
    open: tokio::sync::Mutex<Weak<Session>>,
    kept: Mutex<Option<Admin>>,
    /// This task ends when another host has been promoted.
    promotion: Mutex<JoinSet<String>>,
}

impl SharedConnection {
    pub(super) fn new(admin: &Admin) -> Self {
        let mut promotion = JoinSet::new();
        promotion.spawn(admin.wait_until_other_host_promoted());
        // A session can begin on this connection, and must then know the other hosts.
        let mut server = admin.0.server.clone();
        server.timelines.pinned.clone_from(&admin.0.primary);
        Self {
            server,
            open: Arc::downgrade(&admin.0).into(),
            kept: Mutex::default(),
            promotion: promotion.into(),
        }
    }

    pub(super) async fn get(&self) -> Result<Admin, Error> {
        let mut open = self.open.lock().await;
        if let Some(session) = open.upgrade() {
            return Ok(Admin(session));
        }
        let admin = Admin::connect(&self.server).await?;
        *open = Arc::downgrade(&admin.0);
        Ok(admin)
    }

    /// Keeps a result of [`Self::get`] open, or stops doing so.
    pub(super) fn keep(&self, admin: Option<&Admin>) {
        *self.kept.lock().unwrap_or_else(PoisonError::into_inner) = admin.cloned();
    }

    /// Notes that a new login has reached another primary.
    pub(super) fn supersede(&self) {
        *self.promotion.lock().unwrap_or_else(PoisonError::into_inner) = JoinSet::new();
    }

    pub(super) fn is_superseded(&self) -> bool {
        let mut promotion = self.promotion.lock().unwrap_or_else(PoisonError::into_inner);
        promotion.try_join_next().is_some() || promotion.is_empty()
    }
}
