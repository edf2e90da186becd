//! Installs and upgrades the chart, and checks its validation of values.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use testenv::Scope;
use testenv::consumer::Queue;

use super::api_server::{ApiServer, Clients};
use super::pod::{Pod, run_jobs, terminate, text};
use crate::compatibility::{configuration, releases_with};
use crate::support::{LIMIT, TestEnv};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/helm/postrider");
const KUSTOMIZATION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/kubernetes/monitoring");

#[tokio::test]
async fn the_chart_installs_and_upgrades_relays_that_deliver() -> Result<()> {
    let clients = Clients::new()?;
    let _server = ApiServer::start(&clients).await?;
    let billing = TestEnv::uninitialized(Scope::shared("helm_billing").await?).await?;
    let orders = TestEnv::uninitialized(Scope::shared("helm_orders").await?).await?;
    let mut values = prepare_values(&clients, &billing, &orders).await?;

    deploy(&clients, &values).await?;
    let installed = clients.list("deployments").await?;
    assert_eq!(installed.len(), 2);
    let audit = orders.scope.named("audit");
    assert_eq!(orders.text("select name from postrider.consumer").await?, audit);
    orders.grant().await?;
    expect_delivery(&clients, &installed[0], &billing, "polling").await?;
    expect_delivery(&clients, &installed[1], &orders, "wal").await?;
    assert!(!installed[1].to_string().contains("orders-admin"), "only the job gets the administrator's URL");
    expect_monitoring(&clients).await?;
    expect_only_unready_pods_are_evicted(&clients, &installed[1]).await?;

    let mut misspelled = values.clone();
    misspelled["defaults"]["config"]["rabbitmq"]["lane"] = json!(2);
    let error = deploy(&clients, &misspelled).await.expect_err("the init job fails").to_string();
    assert!(error.contains("pre-upgrade hooks failed"), "{error}");
    assert_eq!(clients.list("deployments").await?, installed);

    values["databases"][1]["config"]["rabbitmq"]["routing_key"] = json!("v2.{event_type}");
    deploy(&clients, &values).await?;
    let upgraded = clients.list("deployments").await?;
    assert_eq!(upgraded[0]["spec"], installed[0]["spec"], "the other relays keep running");
    assert_ne!(upgraded[1]["spec"]["template"], installed[1]["spec"]["template"]);
    assert_eq!(expect_delivery(&clients, &upgraded[1], &orders, "wal").await?, "v2.placed");

    clients.helm(&["uninstall", "test"]).await?;
    for suffix in ["", ".parked"] {
        Queue::existing(&orders.scope.amqp_url(), &format!("{audit}{suffix}")).delete().await?;
    }
    let left = clients.list("deployments,configmaps,jobs,services,pdb").await?;
    assert!(left.is_empty(), "{left:?}");
    clients.kubectl(&["apply", "--dry-run=server", "--kustomize", KUSTOMIZATION]).await.map(drop)
}

/// Stores the logins in a Secret and returns values that use every kind of secret.
async fn prepare_values(clients: &Clients, billing: &TestEnv, orders: &TestEnv) -> Result<Value> {
    let logins = json!({
        "billing": billing.scope.admin_url(), "orders-admin": orders.scope.admin_url(), "orders": "relay-secret",
        "broker": "guest", "broker-url": billing.scope.amqp_url(), "token": "0123456789abcdef0123456789abcdef",
    });
    let object =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "logins"}, "stringData": logins});
    clients.create(&object, &[]).await?;
    let secret = |key: &str| json!({"name": "logins", "key": key});
    Ok(json!({
        "serviceMonitor": {"enabled": true},
        "prometheusRule": {"enabled": true, "runbookUrl": "https://wiki.example/runbook"},
        "defaults": {
            "secrets": {"rabbitmqPassword": secret("broker"), "httpToken": secret("token")},
            "config": {
                "rabbitmq": {"url": orders.scope.amqp_url().replace(":guest@", "@")},
                "limits": {"in_flight_bytes": 33_554_432},
                "retry": {"jitter": 0.5},
                "route": [{"events": ["invoice.*"], "message": {"preset": "cloudevents"}}],
            },
        },
        "databases": [
            {
                "name": "billing",
                "source": "polling",
                "secrets": {"postgresUrl": secret("billing"), "rabbitmqUrl": secret("broker-url"), "rabbitmqPassword": null},
                "config": {"postgres": {"slot": billing.name()}, "rabbitmq": {"exchange": billing.name()}},
            },
            {
                "name": "orders",
                "init": {"urlSecret": secret("orders-admin"), "args": ["--wait=100"]},
                "secrets": {"postgresPassword": secret("orders")},
                "config": {
                    "postgres": {"url": orders.relay_url().replace(":relay-secret@", "@"), "slot": orders.name()},
                    "rabbitmq": {"exchange": orders.name()},
                    "consumer": [{"name": orders.scope.named("audit"), "bind": ["audit.#"], "inbox": false}],
                },
            },
        ],
    }))
}

/// Installs or upgrades the release, and runs the hook jobs that Helm waits for.
async fn deploy(clients: &Clients, values: &Value) -> Result<()> {
    clients.home.write("values.json", &values.to_string())?;
    let jobs = async {
        loop {
            tokio::time::sleep(Duration::from_millis(300)).await;
            run_jobs(clients).await?;
        }
    };
    tokio::select! {
        result = clients.helm(&["upgrade", "--install", "test", CHART, "--values=values.json"]) => result.map(drop),
        failure = jobs => failure,
    }
}

/// Runs both replicas, checks their probes and a takeover, and returns the routing key of a delivered event.
async fn expect_delivery(
    clients: &Clients,
    deployment: &Value,
    env: &TestEnv,
    source: &str,
) -> Result<String> {
    assert_eq!(deployment["spec"]["replicas"], 2);
    let pod = Pod::of(clients, deployment).await?;
    let mut active = pod.program.start(&pod.args)?;
    active.wait_ready(LIMIT).await?;
    let mut standby = pod.program.start(&pod.args)?;
    standby.wait_reason("standby", LIMIT).await?;
    let container = pod.container;
    for relay in [&active, &standby] {
        for probe in ["livenessProbe", "readinessProbe"] {
            assert_eq!(relay.get(text(&container[probe]["httpGet"]["path"])).await?.status, 200, "{probe}");
        }
        assert_eq!(relay.get("/metrics").await?.status, 401);
    }
    let in_pod = pod.program.clone().set("http.listen", active.http_address().await?);
    let status: Value = serde_json::from_str(&in_pod.expect(&["status", "--json"]).await?)?;
    assert_eq!(status["relay"]["source"], source);
    terminate(&mut active).await?;
    let delivery = env.wait_message(&env.write_event().await?).await?;
    terminate(&mut standby).await?;
    Ok(delivery.routing_key)
}

async fn expect_monitoring(clients: &Clients) -> Result<()> {
    let (monitors, services) = (clients.list("servicemonitors").await?, clients.list("services").await?);
    for (index, name) in ["billing", "orders"].into_iter().enumerate() {
        let spec = &monitors[index]["spec"];
        let labels = spec["selector"]["matchLabels"].as_object().context("find the selector")?;
        let selected =
            |service: &&Value| labels.iter().all(|(key, value)| service["metadata"]["labels"][key] == *value);
        assert_eq!(services.iter().filter(selected).collect::<Vec<_>>(), [&services[index]]);
        assert_eq!(spec["endpoints"][0]["relabelings"][0]["replacement"], name);
        assert_eq!(spec["endpoints"][0]["authorization"]["credentials"]["key"], "token");
    }
    let rules = clients.list("prometheusrules").await?[0]["spec"].to_string();
    assert!(rules.contains("https://wiki.example/runbook#postriderabsent"), "{rules}");
    let file = clients.home.write("rules.yml", &rules)?;
    testenv::process::run(std::process::Command::new("promtool").args(["check", "rules"]).arg(file))
}

/// Requests the eviction of a pod while its disruption budget is used up.
async fn expect_only_unready_pods_are_evicted(clients: &Clients, deployment: &Value) -> Result<()> {
    let template = &deployment["spec"]["template"];
    let metadata = json!({"name": "relay", "labels": template["metadata"]["labels"]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]});
    clients.create(&pod, &[]).await?;
    let budget = format!("pdb/{}", text(&deployment["metadata"]["name"]));
    clients
        .set_status(&budget, json!({"observedGeneration": 1, "desiredHealthy": 1, "expectedPods": 2}))
        .await?;
    let evict = async |ready: &str| {
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
        clients.set_status("pod/relay", status).await?;
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "relay"}});
        clients.create(&eviction, &["--raw=/api/v1/namespaces/fleet/pods/relay/eviction"]).await
    };
    let refusal = evict("True").await.expect_err("a ready pod is protected").to_string();
    assert!(refusal.contains("disruption budget"), "{refusal}");
    evict("False").await.map(drop)
}

#[tokio::test]
async fn the_values_of_earlier_releases_render_the_same_relays() -> Result<()> {
    let clients = Clients::new()?;
    // The chart is as old as the polling source.
    for release in releases_with("polling.dump")? {
        let values = |file| configuration(&release, file).map(|path| format!("--values={}", path.display()));
        let (defaults, fleet) = (values("values.yaml")?, values("fleet.yaml")?);
        let rendered = clients.helm(&["template", "test", CHART, &defaults, &fleet]).await?;
        for name in ["name: test-orders\n", "name: test-billing\n"] {
            let is_deployment =
                |object: &str| object.contains("\nkind: Deployment\n") && object.contains(name);
            assert!(rendered.split("\n---\n").any(is_deployment), "{name} in {rendered}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_documented_values_render_and_mistakes_are_explained() -> Result<()> {
    let clients = Clients::new()?;
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/deployment.md"))?;
    let example = manual.split("```").find_map(|block| block.strip_prefix("yaml"));
    clients.home.write("fleet.yaml", example.context("find the example")?)?;
    clients.helm(&["lint", "--strict", CHART, "--values=fleet.yaml"]).await?;
    let render = async |set: &str| {
        clients.helm(&["template", "test", CHART, "--values=fleet.yaml", "--set", set]).await
    };

    // False and zero override the defaults too.
    let rendered = render("databases[0].init.enabled=false,databases[0].replicas=0").await?;
    assert_eq!(rendered.matches("kind: Job").count(), 1, "{rendered}");
    assert!(rendered.contains("replicas: 0") && !rendered.contains("monitoring.coreos.com"), "{rendered}");
    assert!(
        rendered.contains(concat!("registry.example/postrider:", env!("CARGO_PKG_VERSION"))),
        "{rendered}"
    );

    let rendered = render("defaults.config.recover.auto=true,databases[0].config.recover.auto=false").await?;
    assert!(rendered.contains("auto = false") && rendered.contains("auto = true"), "{rendered}");

    let rendered =
        render("databases[0].config.consumer[0].name=audit,databases[0].config.consumer[0].bind={#}").await?;
    assert!(rendered.contains("[[consumer]]") && rendered.contains(r##"bind = ["#"]"##), "{rendered}");
    assert!(rendered.contains("test-orders-apply") && !rendered.contains("test-billing-apply"), "{rendered}");
    render("databases[0].config.consumer[0].inbox=postgres://db:5432/audit?user=me@corp").await?;

    let ipv6 = render("defaults.config.http.listen=[::]:9465").await?;
    assert!(ipv6.contains(r#"POSTRIDER_HTTP_LISTEN, value: "[::]:9465""#), "{ipv6}");

    let same_url =
        "databases[0].secrets.postgresUrl.name=billing-owner,databases[0].secrets.postgresUrl.key=url";
    for (set, expected) in [
        ("databases[0].replica=1", "'replica' not allowed"),
        ("databases[0].source=poll", "'wal', 'polling'"),
        ("databases[0].name=Orders", "does not match pattern"),
        ("databases[0].name=billing", "listed twice"),
        (&format!("databases[0].name={}", "a".repeat(54)), "longer than 58"),
        ("databases[2].name=third", "has no postgres URL"),
        (same_url, "would read the same slot"),
        ("defaults.config.rabbitmq.urls={amqp://relay:secret@rabbitmq}", "use secrets.rabbitmqPassword"),
        ("databases[0].config.postgres.url=host=db password=secret", "use secrets.postgresPassword"),
        ("databases[0].config.consumer[0].inbox=postgres://ops:secret@db", "use inbox_password_file"),
        ("databases[0].config.consumer[0].inbox=postgres://o:Sec/ret@h/d", "use inbox_password_file"),
        ("databases[0].config.consumer[0].inbox=Host=h;Password=Secret", "use inbox_password_file"),
        ("databases[0].config.postgres.password=secret", "use secrets.postgresPassword"),
        ("defaults.config.http.listen=127.0.0.1:80", "the probes use port 9465"),
        ("defaults.init.enabled=false", "only the init job applies"),
    ] {
        let error = render(set).await.expect_err(set).to_string();
        assert!(error.contains(expected), "{error}");
    }
    Ok(())
}
