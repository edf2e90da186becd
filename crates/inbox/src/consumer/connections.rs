//! Opens, checks and reuses the consumer's database connections.

use tokio::time::timeout;

use super::claim::Claim;
use super::connect::{BoxError, Connect, Database};
use super::fallbacks::Fallbacks;
use super::{REQUEST_TIMEOUT, Shared};

impl<C: Connect, H> Shared<C, H> {
    /// Opens and configures a database connection.
    pub(super) async fn database(&self) -> Result<Database, BoxError> {
        let connecting = async {
            let mut database = self.connect.database().await?;
            database.detect_overrides(self.liveness.process).await?;
            Fallbacks::adapt(&mut database).await?;
            Ok(database)
        };
        timeout(REQUEST_TIMEOUT, connecting).await?
    }

    /// Opens a connection and checks that claims work, by claiming a dummy id and rolling back. The id is random,
    /// so that a process frozen during the check blocks no other.
    pub(super) async fn checked_database(&self) -> Result<Database, BoxError> {
        let mut database = self.database().await?;
        let id = format!("postrider-inbox: no message {:016x}", fastrand::u64(..));
        let claim = Claim { id: &id, in_order: self.policy.defers(), ..Claim::default() };
        let (transaction, _) = database.begin_claim(&self.inbox, &claim, false).await?;
        transaction.rollback().await?;
        Ok(database)
    }

    /// Takes the idle connection, unless the server or a pooler has closed it, or else opens one.
    pub(super) async fn take_database(&self, idle: &mut Option<Database>) -> Result<Database, BoxError> {
        match idle.take().filter(|database| !database.client.is_closed()) {
            Some(database) => Ok(database),
            None => self.database().await,
        }
    }
}
