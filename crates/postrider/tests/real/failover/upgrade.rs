//! `pg_upgrade` from version 17 to 18, followed by `postrider slot adopt`.

mod extended {
    use anyhow::Result;
    use testenv::{LIMIT, Postgres, PostgresOptions, Stop};

    use crate::failover::cluster::Cluster;

    /// Delivers events, stops the relay and then the server, and upgrades to node 1.
    async fn upgraded(test: &str) -> Result<Cluster> {
        let mut cluster = Cluster::single(test, PostgresOptions::version(17)?).await?;
        cluster.env.set("limits.drain_timeout_ms", "120000");
        let mut relay = cluster.start_relay().await?;
        cluster.deliver(&relay).await?;
        assert!(relay.terminate(LIMIT).await?.success());
        let old = &mut cluster.nodes[0];
        old.stop(Stop::Fast).await?;
        let mut new =
            Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::version(18)? }).await?;
        new.stop(Stop::Fast).await?;
        // Version 18 enables checksums by default, and both clusters must agree.
        testenv::process::run(
            new.program("pg_checksums").args(["--disable", "--no-sync"]).arg(new.data_folder()),
        )?;
        let mut upgrade = new.program("pg_upgrade");
        upgrade.args(["--username=postgres", "--no-sync"]).arg("--old-bindir").arg(old.bin());
        upgrade.arg("--old-datadir").arg(old.data_folder()).arg("--new-datadir").arg(new.data_folder());
        let output = tokio::task::spawn_blocking(move || upgrade.output()).await??;
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        new.start_again().await?;
        cluster.nodes.push(new);
        cluster.primary = 1;
        Ok(cluster)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_migrated_slot_is_adopted_without_a_gap() -> Result<()> {
        let mut cluster = upgraded("migrated").await?;
        // The relay would otherwise adopt the slot by itself.
        cluster.env.set("recover.auto", "false");
        cluster.write().await?;
        let refused = cluster.program().output(&["run"]).await?;
        assert_eq!(refused.code, Some(1), "{refused}");
        for text in ["upgraded with pg_upgrade", "postrider slot adopt --yes"] {
            assert!(refused.stderr.contains(text), "{refused}");
        }
        assert_eq!(cluster.admin().output(&["slot", "adopt"]).await?.code, Some(2));
        let adopted = cluster.admin().expect(&["slot", "adopt", "--yes"]).await?;
        assert!(adopted.contains("records no gap"), "{adopted}");
        let mut relay = cluster.start_relay().await?;
        let end = cluster.deliver(&relay).await?;
        assert_eq!(cluster.verify(end).await?.duplicates, 0);
        cluster.kill_relay(&mut relay).await?;
        crate::failover::healthy_starts::restart(&cluster, 2).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgrade_without_the_slot_is_recovered_from_the_last_checkpoint() -> Result<()> {
        let cluster = upgraded("not_migrated").await?;
        cluster.execute("select pg_drop_replication_slot(slot) from postrider.relay").await?;
        cluster.write().await?;
        cluster.admin().expect(&["recover"]).await?;
        assert_eq!(cluster.verify_recovered().await?.duplicates, 0);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slot_created_after_the_upgrade_is_adopted_with_a_gap() -> Result<()> {
        let cluster = upgraded("recreated").await?;
        let slot = cluster.env.name();
        cluster.execute(&format!("select pg_drop_replication_slot('{slot}')")).await?;
        cluster.write().await?;
        cluster.execute(&format!("select pg_create_logical_replication_slot('{slot}', 'pgoutput')")).await?;
        let adopted = cluster.admin().expect(&["slot", "adopt", "--yes", "--json"]).await?;
        let adopted: serde_json::Value = serde_json::from_str(&adopted)?;
        assert_eq!(adopted, serde_json::json!({"slot": slot, "adopted": true, "gap": true}));
        cluster.admin().expect(&["recover"]).await?;
        assert_eq!(cluster.verify_recovered().await?.duplicates, 0);
        Ok(())
    }
}
