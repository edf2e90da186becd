//! Runs the Debezium engine with its outbox event router, for comparison with the relay.
//!
//! Maven downloads the jars once into the system's temporary directory.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Uid;

use crate::install::binaries;
use crate::install::lock::Lock;
use crate::install::temporary;
use crate::servers::postgres::{SUPERUSER, SUPERUSER_PASSWORD};
use crate::{Pair, Worker};

const POM: &str = include_str!("../../debezium/pom.xml");
const PROGRAM: &str = include_str!("../../debezium/Router.java");
/// This file is written after a successful build and holds its sources. A mismatch triggers a rebuild.
const BUILT_FROM: &str = "built-from";

/// Common connector properties: the router's defaults, and JSON without an embedded schema.
const PROPERTIES: [(&str, &str); 19] = [
    ("name", "outbox"),
    ("connector.class", "io.debezium.connector.postgresql.PostgresConnector"),
    ("offset.storage", "org.apache.kafka.connect.storage.FileOffsetBackingStore"),
    ("offset.storage.file.filename", "offsets"),
    ("offset.flush.interval.ms", "1000"),
    ("database.hostname", "127.0.0.1"),
    ("database.user", SUPERUSER),
    ("database.password", SUPERUSER_PASSWORD),
    ("topic.prefix", "testenv"),
    ("plugin.name", "pgoutput"),
    ("publication.autocreate.mode", "disabled"),
    ("snapshot.mode", "no_data"),
    ("table.include.list", "public.outbox"),
    ("tombstones.on.delete", "false"),
    ("transforms", "outbox"),
    ("transforms.outbox.type", "io.debezium.transforms.outbox.EventRouter"),
    ("key.converter.schemas.enable", "false"),
    ("value.converter.schemas.enable", "false"),
    ("header.converter.schemas.enable", "false"),
];

/// The compiled engine program.
#[derive(Clone, Debug)]
pub struct Debezium {
    folder: PathBuf,
}

/// The source and destination of one engine.
#[derive(Clone, Copy, Debug)]
pub struct Connector<'a> {
    /// The database with the table `public.outbox`.
    pub database: &'a str,
    /// A slot of that database, made with `pgoutput`.
    pub slot: &'a str,
    /// The publication of the table.
    pub publication: &'a str,
    /// An existing exchange.
    pub exchange: &'a str,
    /// `json` or `simplestring`: Debezium Server's `debezium.format.value`.
    pub format: &'a str,
    /// Further properties of the engine.
    pub properties: &'a [(&'a str, &'a str)],
}

impl Debezium {
    /// The required programs that are not on PATH.
    pub fn missing() -> Vec<&'static str> {
        ["java", "javac", "mvn"].into_iter().filter(|program| !binaries::on_path(program)).collect()
    }

    /// Downloads the dependencies and compiles the program unless it is cached. This call blocks.
    pub fn build() -> Result<Self> {
        let us = Uid::effective();
        let folder = temporary::folder().join(format!("postrider-debezium-{us}"));
        let _lock = Lock::take("postrider-debezium")?;
        let wanted = [POM, PROGRAM].concat();
        if folder.is_dir() {
            let owner = folder.metadata().context("look at Debezium's folder")?.uid();
            ensure!(owner == us.as_raw(), "use {}: it is owned by another user", folder.display());
        }
        if fs::read_to_string(folder.join(BUILT_FROM)).ok().as_ref() != Some(&wanted) {
            build_in(&folder)?;
            fs::write(folder.join(BUILT_FROM), wanted).context("finish Debezium's folder")?;
        }
        Ok(Self { folder })
    }

    /// Starts an engine without waiting for it to begin streaming.
    pub fn start(&self, pair: &Pair, connector: &Connector<'_>) -> Result<Worker> {
        self.start_with_broker(pair, &pair.rabbitmq.guest_url(), connector)
    }

    /// Like [`Self::start`], but publishes to `broker_url`, which may name a proxy.
    pub fn start_with_broker(
        &self,
        pair: &Pair,
        broker_url: &str,
        connector: &Connector<'_>,
    ) -> Result<Worker> {
        let Connector { database, slot, publication, exchange, format, properties } = *connector;
        let mut java = Command::new("java");
        java.arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn");
        let class_path = format!("{0}/classes:{0}/jars/*", self.folder.display());
        java.args(["-cp", &class_path, "Router"]);
        java.args([broker_url, exchange, format]);
        let port = pair.postgres.port().to_string();
        let own = [
            ("database.port", &*port),
            ("database.dbname", database),
            ("slot.name", slot),
            ("publication.name", publication),
        ];
        java.args(
            PROPERTIES.iter().chain(&own).chain(properties).map(|(name, value)| format!("{name}={value}")),
        );
        Worker::start(java)
    }
}

fn build_in(folder: &Path) -> Result<()> {
    if folder.is_dir() {
        fs::remove_dir_all(folder).with_context(|| format!("remove {}", folder.display()))?;
    }
    fs::create_dir(folder).with_context(|| format!("create {}", folder.display()))?;
    for (name, text) in [("pom.xml", POM), ("Router.java", PROGRAM)] {
        fs::write(folder.join(name), text).with_context(|| format!("write {name}"))?;
    }
    run(
        folder,
        "mvn",
        &["--quiet", "--batch-mode", "dependency:copy-dependencies", "-DoutputDirectory=jars"],
    )?;
    run(folder, "javac", &["-cp", "jars/*", "-d", "classes", "Router.java"])
}

fn run(folder: &Path, program: &str, arguments: &[&str]) -> Result<()> {
    crate::process::run(Command::new(program).args(arguments).current_dir(folder))
}
