//! A private Unix socket that connects pgwire-replication, which is built without TLS, to an encrypted
//! session.
//!
//! The socket is created in a new folder with mode 0700. It accepts one connection, which must come from this
//! process, and its path is removed before any data is copied.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::connect::channel_binding::{Login, log_in};
use crate::connect::socket::Socket;

/// The arbitrary port number in the socket's file name.
pub(crate) const PORT: u16 = 1;

/// A socket that is waiting for its only connection.
pub(crate) struct TlsProxy {
    folder: PrivateFolder,
    listener: UnixListener,
}

impl TlsProxy {
    /// Listens in a fresh private folder.
    pub(crate) fn open() -> io::Result<TlsProxy> {
        let folder = PrivateFolder::create()?;
        let listener = UnixListener::bind(folder.0.join(format!(".s.PGSQL.{PORT}")))?;
        Ok(TlsProxy { folder, listener })
    }

    /// The folder to give to the client as its host.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder.0
    }

    /// Accepts the client, removes the path, performs the channel-bound `login` if given, and copies data
    /// until either side closes.
    pub(crate) fn spawn(self, mut server: Socket, login: Option<Login>, limit: Duration) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let accepted = timeout(limit, self.listener.accept()).await;
            drop(self);
            match accepted {
                Ok(Ok((mut client, _))) if is_this_process(&client) => {
                    if let Some(login) = login {
                        let logged_in = timeout(limit, log_in(&mut client, &mut server, login)).await;
                        if let Err(e) = logged_in.unwrap_or_else(|late| Err(late.into())) {
                            tracing::warn!("failed to log in to Postgres for the slot stream: {e}");
                            return;
                        }
                    }
                    let copied = copy_bidirectional_with_sizes(&mut client, &mut server, BLOCK, BLOCK).await;
                    if let Err(e) = copied {
                        tracing::debug!("the encrypted session to Postgres ended: {e}");
                    }
                }
                Ok(Ok(_)) => {
                    tracing::error!("another process connected to the private socket and was refused");
                }
                Ok(Err(e)) => tracing::warn!("failed to accept on the private socket: {e}"),
                Err(_) => tracing::debug!("timed out waiting for a connection on the private socket"),
            }
        });
        tasks
    }
}

/// The copy buffer size, large enough to move a burst of WAL in a few system calls.
const BLOCK: usize = 128 * 1024;

fn is_this_process(client: &UnixStream) -> bool {
    client.peer_cred().is_ok_and(|peer| {
        peer.uid() == nix::unistd::geteuid().as_raw() && peer.pid() == i32::try_from(std::process::id()).ok()
    })
}

/// A folder that only this user can access. It is removed on drop.
struct PrivateFolder(PathBuf);

impl PrivateFolder {
    fn create() -> io::Result<PrivateFolder> {
        let mut last = None;
        for attempt in 0..8 {
            // Each `RandomState` has different keys, which makes the name unpredictable.
            let random = RandomState::new().hash_one(attempt);
            let name = format!("postrider-{}-{random:016x}", std::process::id());
            let path = std::env::temp_dir().join(name);
            match std::fs::DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => return Ok(PrivateFolder(path)),
                Err(e) => last = Some(e),
            }
        }
        Err(last.unwrap_or_else(|| io::Error::other("no free name")))
    }
}

impl Drop for PrivateFolder {
    fn drop(&mut self) {
        if let Err(e) = std::fs::remove_dir_all(&self.0) {
            tracing::warn!("failed to remove the private folder {}: {e}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn the_socket_is_removed_after_the_first_connection() {
        let proxy = TlsProxy::open().expect("a socket");
        let folder = proxy.folder().to_owned();
        let path = folder.join(format!(".s.PGSQL.{PORT}"));
        assert_eq!(std::fs::metadata(&folder).expect("the folder").permissions().mode() & 0o777, 0o700);
        let (near, mut server) = tokio::io::duplex(1024);
        let mut tasks = proxy.spawn(Box::new(near), None, Duration::from_secs(10));
        let mut client = UnixStream::connect(&path).await.expect("connect");
        client.write_all(b"there").await.expect("write");
        let mut request = [0; 5];
        server.read_exact(&mut request).await.expect("read");
        assert_eq!(&request, b"there");
        assert!(!folder.exists() && UnixStream::connect(&path).await.is_err());
        server.write_all(b"back").await.expect("an answer");
        drop(server);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("an answer");
        assert_eq!(answer, "back");
        drop(client);
        assert!(tasks.join_next().await.is_some_and(|ended| ended.is_ok()));
    }

    #[tokio::test]
    async fn the_socket_is_removed_if_no_client_connects() {
        let proxy = TlsProxy::open().expect("a socket");
        let folder = proxy.folder().to_owned();
        let (near, mut server) = tokio::io::duplex(1024);
        let mut tasks = proxy.spawn(Box::new(near), None, Duration::from_millis(10));
        assert!(tasks.join_next().await.is_some_and(|ended| ended.is_ok()));
        assert!(!folder.exists());
        assert_eq!(server.read(&mut [0; 1]).await.expect("the end"), 0);
    }
}
