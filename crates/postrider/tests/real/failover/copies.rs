//! A blue/green move: green is a disk snapshot of blue, and is then kept current by logical replication of all tables. It
//! has blue's system identifier, timeline and OIDs, and receives positions and transaction ids that are not its own.

mod extended {
    use anyhow::{Result, ensure};
    use testenv::consumer::drain;
    use testenv::{LIMIT, PostgresOptions, Source, Stop};

    use crate::failover::cluster::Cluster;
    use crate::support::expect;

    /// Delivers events on blue, and makes green the primary once it has caught up. Green's transaction ids are far behind.
    async fn moved(test: &str, source: Source) -> Result<Cluster> {
        let mut cluster = Cluster::with_standby(test, PostgresOptions::default()).await?;
        cluster.admin().expect(source.init_arguments()).await?;
        cluster.env.grant().await?;
        cluster.execute("create publication everything for all tables").await?;
        if source == Source::Wal {
            cluster.copy_slot(1).await?;
        }
        cluster.execute("select pg_create_logical_replication_slot('green', 'pgoutput')").await?;
        cluster.wait_replayed(1).await?;
        cluster.nodes[1].stop(Stop::Fast).await?;
        std::fs::remove_file(cluster.nodes[1].data_folder().join("standby.signal"))?;
        cluster.nodes[1].start_again().await?;
        let green = cluster.sql(1).await?;
        green.batch_execute("alter table postrider.outbox disable trigger user").await?;
        let blue = cluster.env.scope.admin_url();
        green
            .batch_execute(&format!(
                "create subscription green connection '{blue}' publication everything
                 with (create_slot = false, copy_data = false)"
            ))
            .await?;

        cluster
            .execute("do $$ begin for n in 1..1000 loop perform txid_current(); commit; end loop; end $$")
            .await?;
        let xid = cluster.env.text("select txid_current()::text").await?;
        let mut relay = cluster.start_relay().await?;
        cluster.env.wait_message(&cluster.env.write_event().await?).await?;
        cluster.wait_until(0, &format!("select confirmed_xid > '{xid}' from postrider.relay")).await?;
        ensure!(relay.terminate(LIMIT).await?.success(), "{}", relay.log_text());
        let last = cluster.env.write_event().await?;
        cluster.wait_until(1, &format!("select true from postrider.outbox where id = '{last}'")).await?;
        green.batch_execute("drop subscription green").await?;
        cluster.nodes[0].stop(Stop::Immediate).await?;
        (cluster.primary, cluster.env.sql) = (1, green);
        Ok(cluster)
    }

    /// Writes events on green, and then lets its WAL and its transaction ids pass blue's.
    async fn write_on_green(cluster: &Cluster) -> Result<Vec<String>> {
        let mut ids = Vec::new();
        for _ in 0..20 {
            ids.push(cluster.env.write_event().await?);
        }
        cluster
            .execute("do $$ begin for n in 1..2000 loop perform txid_current(); commit; end loop; end $$")
            .await?;
        cluster.execute("select pg_switch_wal(); create table later ()").await?;
        Ok(ids)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replicated_position_skips_no_event() -> Result<()> {
        let mut cluster = moved("green_wal", Source::Wal).await?;
        cluster.env.set("recover.auto", "false");
        let ids = write_on_green(&cluster).await?;
        cluster.expect_finding("PR-033", "was copied from another server").await?;
        expect(&cluster.admin(), "prune --older-than 0s", 1).await?;
        let (_, stderr) = expect(&cluster.program(), "run", 1).await?;
        ensure!(stderr.contains("postrider slot adopt --yes"), "{stderr}");
        expect(&cluster.admin(), "slot adopt --yes", 0).await?;
        ensure!(cluster.has_gap().await?, "no gap is recorded");
        let mut relay = cluster.start_relay().await?;
        cluster.env.wait_messages(&ids).await?;
        ensure!(relay.terminate(LIMIT).await?.success(), "{}", relay.log_text());
        expect(&cluster.admin(), "recover", 0).await?;
        ensure!(!cluster.has_gap().await?, "the gap is still open");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_steps_of_the_manual_repeat_no_event() -> Result<()> {
        let cluster = moved("green_planned", Source::Wal).await?;
        drain(&cluster.env.queue).await?;
        for command in ["slot drop --yes", "slot create", "recover --dismiss --yes"] {
            expect(&cluster.admin(), command, 0).await?;
        }
        let ids = write_on_green(&cluster).await?;
        cluster.deliver(&cluster.start_relay().await?).await?;
        assert_eq!(drain(&cluster.env.queue).await?.len(), ids.len() + 40);
        Ok(())
    }

    /// The events are written while the triggers are disabled, so only the checkpoint says whether they were delivered.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_replicated_checkpoint_hides_no_event_from_a_recovery() -> Result<()> {
        let cluster = moved("green_polling", Source::Polling).await?;
        let ids = write_on_green(&cluster).await?;
        expect(&cluster.admin(), "init", 0).await?;
        expect(&cluster.admin(), "recover", 0).await?;
        cluster.env.wait_messages(&ids).await
    }
}
