//! A private RabbitMQ cluster whose nodes can be killed and restarted.

use std::sync::Arc;

use anyhow::Result;
use futures_util::future::try_join_all;

use crate::process::account::Account;
use crate::servers::rabbitmq::ctl::Ctl;
use crate::servers::rabbitmq::epmd::Epmd;
use crate::servers::rabbitmq::{RabbitMq, RabbitMqOptions, new_cookie};
use crate::wait::{LIMIT, eventually};

/// A running cluster. Dropping it stops every node.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<RabbitMq>,
}

impl Cluster {
    /// Starts two nodes, with the management API on the first.
    ///
    /// This is the smallest cluster in which a quorum queue can lose its majority.
    pub async fn start() -> Result<Self> {
        let plugins = ["rabbitmq_management", "rabbitmq_management_agent"];
        let options =
            plugins.map(|plugin| RabbitMqOptions { plugins: vec![plugin], ..RabbitMqOptions::default() });
        Self::form(options.into()).await
    }

    /// Starts `count` nodes with the same options and waits until all have joined.
    pub async fn with_nodes(count: usize, options: RabbitMqOptions) -> Result<Self> {
        anyhow::ensure!(count > 0, "start a cluster: it needs at least one node");
        Self::form(vec![options; count]).await
    }

    async fn form(options: Vec<RabbitMqOptions>) -> Result<Self> {
        let epmd = Arc::new(Epmd::start(&options[0].resolve_bin()?, Account::find("rabbitmq")?).await?);
        let cookie = new_cookie();
        let mut nodes: Vec<RabbitMq> = Vec::new();
        // Nodes start one by one. Starting them together is slower, because they compete for a discovery lock.
        for mut options in options {
            let mut node = RabbitMq::prepare(&options, Arc::clone(&epmd), &cookie)?;
            if let Some(first) = nodes.first() {
                options.settings.extend(settings(first, &node));
            }
            node.write_configuration(&options)?;
            node.start_again().await?;
            nodes.push(node);
        }
        let cluster = Self { nodes };
        cluster.wait_joined().await?;
        Ok(cluster)
    }

    /// The first node, which [`Self::lose_majority`] leaves running.
    pub fn node(&self) -> &RabbitMq {
        &self.nodes[0]
    }

    /// All nodes.
    pub fn nodes(&self) -> &[RabbitMq] {
        &self.nodes
    }

    /// All nodes, for stopping and starting them individually.
    pub fn nodes_mut(&mut self) -> &mut [RabbitMq] {
        &mut self.nodes
    }

    /// The administration tool of the last node.
    pub fn other(&self) -> &Ctl {
        self.nodes[self.nodes.len() - 1].ctl()
    }

    /// Kills every node except the first.
    pub async fn lose_majority(&mut self) -> Result<()> {
        try_join_all(self.nodes.iter_mut().skip(1).map(RabbitMq::sigkill)).await.map(drop)
    }

    /// Restarts the stopped nodes and waits until they have rejoined.
    pub async fn regain_majority(&mut self) -> Result<()> {
        let stopped = self.nodes.iter_mut().filter(|node| node.pid().is_none());
        try_join_all(stopped.map(RabbitMq::start_again)).await?;
        self.wait_joined().await
    }

    async fn wait_joined(&self) -> Result<()> {
        // RabbitMQ 3.10 has only the second function.
        let count =
            "length(try rabbit_nodes:list_running() catch error:undef -> rabbit_nodes:all_running() end).";
        eventually("all nodes to join the cluster", LIMIT, async || {
            let running = self.node().ctl().eval(count).await?;
            Ok((running.trim() == self.nodes.len().to_string()).then_some(()))
        })
        .await
    }
}

/// Settings that make `node` join `first` on its first boot and keep running when it loses its peers.
fn settings(first: &RabbitMq, node: &RabbitMq) -> Vec<(String, String)> {
    let discovery = "cluster_formation.peer_discovery_backend";
    let peer = "cluster_formation.classic_config.nodes";
    [
        ("cluster_partition_handling".to_owned(), "ignore"),
        (discovery.to_owned(), "classic_config"),
        (format!("{peer}.1"), first.node_name()),
        (format!("{peer}.2"), node.node_name()),
    ]
    .map(|(key, value)| (key, value.to_owned()))
    .into()
}
