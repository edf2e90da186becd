//! Lets a message run alone, while no other handler of the consumer is running.

use std::sync::Arc;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// Every attempt holds this lock, exclusively if its message must run alone. All clones are the same lock.
#[derive(Clone, Default)]
pub(crate) struct Gate(Arc<RwLock<()>>);

/// The permission to run a handler, either beside others or alone.
pub(crate) struct Turn {
    _shared: Option<OwnedRwLockReadGuard<()>>,
    _exclusive: Option<OwnedRwLockWriteGuard<()>>,
}

impl Gate {
    /// Waits until other handlers allow an attempt. Waiting for an exclusive turn keeps them from starting.
    pub(crate) async fn turn(&self, exclusive: bool) -> Turn {
        let lock = Arc::clone(&self.0);
        if exclusive {
            Turn { _shared: None, _exclusive: Some(lock.write_owned().await) }
        } else {
            Turn { _shared: Some(lock.read_owned().await), _exclusive: None }
        }
    }
}
