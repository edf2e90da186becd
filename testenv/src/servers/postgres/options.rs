//! Options for a private PostgreSQL server, and the configuration generated from them.

use std::path::{Path, PathBuf};

use crate::source::Source;
use crate::tls::Certificates;

/// Server options. The defaults are `fsync = on` and the `wal_level` of [`Source::selected`].
#[derive(Clone, Debug)]
pub struct PostgresOptions {
    /// The directory of the server's programs. `None` uses [`crate::Versions::selected`].
    pub bin: Option<PathBuf>,
    /// Turn this off to speed up tests that do not depend on durability.
    pub fsync: bool,
    /// The `wal_level` setting.
    pub wal_level: &'static str,
    /// `wal_sender_timeout`. `None` keeps the default of one minute.
    pub wal_sender_timeout_ms: Option<u32>,
    /// `max_slot_wal_keep_size`. `None` means unlimited.
    pub max_slot_wal_keep_size_mb: Option<u32>,
    /// The TLS mode.
    pub tls: Tls,
    /// Additional `postgresql.conf` settings, which override all others.
    pub settings: Vec<(String, String)>,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self {
            bin: None,
            fsync: true,
            wal_level: Source::selected().wal_level(),
            wal_sender_timeout_ms: None,
            max_slot_wal_keep_size_mb: None,
            tls: Tls::Off,
            settings: Vec::new(),
        }
    }
}

/// The TLS mode of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tls {
    /// TLS is disabled.
    Off,
    /// Clients may use TLS.
    Offered,
    /// TCP connections must use TLS.
    Required,
}

impl PostgresOptions {
    /// Default options with the `wal_level` of `source`.
    pub fn for_source(source: Source) -> Self {
        Self { wal_level: source.wal_level(), ..Self::default() }
    }

    /// Options for a server that many tests share.
    pub fn for_sharing() -> Self {
        let settings = [
            ("max_replication_slots", "512"),
            // Autovacuum would cycle constantly through hundreds of short-lived databases.
            ("autovacuum_naptime", "1h"),
            // Each new database causes checkpoints, and every walsender reads the page images that would follow them.
            ("full_page_writes", "off"),
            // Nearly every session would load this library.
            ("shared_preload_libraries", "plpgsql"),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        Self { fsync: false, settings, ..Self::default() }
    }

    /// Default options for a specific major version. Blocks if that version has to be installed.
    pub fn version(major: u32) -> anyhow::Result<Self> {
        Ok(Self { bin: Some(crate::install::versions::postgres(major)?), ..Self::default() })
    }

    /// The `postgresql.conf` settings for a server on `port` with its socket in `folder`.
    pub(crate) fn lines(
        &self,
        port: u16,
        folder: &Path,
        certificates: Option<&Certificates>,
    ) -> Vec<(String, String)> {
        let mut lines: Vec<(String, String)> = Vec::new();
        let mut set = |name: &str, value: String| lines.push((name.to_owned(), value));
        set("listen_addresses", "127.0.0.1".to_owned());
        set("port", port.to_string());
        set("unix_socket_directories", folder.display().to_string());
        set("wal_level", self.wal_level.to_owned());
        set("max_wal_senders", "64".to_owned());
        set("max_replication_slots", "64".to_owned());
        set("max_connections", "200".to_owned());
        // The default keeps segments in /dev/shm, where a killed server leaves them.
        set("dynamic_shared_memory_type", "mmap".to_owned());
        set("password_encryption", "scram-sha-256".to_owned());
        set("fsync", if self.fsync { "on" } else { "off" }.to_owned());
        set("log_line_prefix", "%m [%p] %a %d ".to_owned());
        if let Some(limit) = self.wal_sender_timeout_ms {
            set("wal_sender_timeout", format!("{limit}ms"));
        }
        if let Some(size) = self.max_slot_wal_keep_size_mb {
            set("max_slot_wal_keep_size", format!("{size}MB"));
        }
        if let Some(files) = certificates {
            set("ssl", "on".to_owned());
            set("ssl_cert_file", files.certificate.display().to_string());
            set("ssl_key_file", files.key.display().to_string());
        }
        lines.extend(self.settings.iter().cloned());
        lines
    }

    /// The contents of `pg_hba.conf`: SCRAM over TCP and `trust` over the Unix socket.
    pub(crate) fn access(&self) -> String {
        let host = if self.tls == Tls::Required { "hostssl" } else { "host" };
        format!(
            "local all all trust\nlocal replication all trust\n\
             {host} all all 127.0.0.1/32 scram-sha-256\n{host} replication all 127.0.0.1/32 scram-sha-256\n"
        )
    }
}
