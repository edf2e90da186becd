//! Finds the missing permissions with a stand-in for the management API.

use clap::{Args as _, FromArgMatches as _};
use postrider_config::Sources;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::*;

/// Answers with the member of `resources` that has the request's path, or with 404.
async fn serve(listener: TcpListener, resources: Value) -> std::io::Result<()> {
    loop {
        let mut lines = BufReader::new(listener.accept().await?.0).lines();
        let request = lines.next_line().await?.unwrap_or_default();
        while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
        let resource = &resources
            [request.strip_prefix("GET ").and_then(|rest| rest.split(' ').next()).unwrap_or_default()];
        let (status, body) = (if resource.is_null() { 404 } else { 200 }, resource.to_string());
        let response = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        lines.get_mut().write_all(response.as_bytes()).await?;
    }
}

async fn steps(broker: &str, path: &str, mut resources: Value) -> anyhow::Result<Vec<Step>> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let api = format!("http://admin:hunter2@{}{path}", listener.local_addr()?);
    resources["/api/whoami"] = json!({"tags": ["administrator"]});
    let mut server = JoinSet::new();
    server.spawn(serve(listener, resources));
    let variables = [("POSTRIDER_RABBITMQ_URL", broker), ("POSTRIDER_RABBITMQ_MANAGEMENT_URL", &*api)];
    let variables = variables.map(|(name, value)| (name.into(), value.into())).into();
    let config = Sources { variables, ..Sources::default() }.load()?.config;
    let matches = ApplyArgs::augment_args(clap::Command::new("apply")).try_get_matches_from([
        "apply",
        "--operator",
        "ops",
    ])?;
    Ok(Box::pin(find(&config, &ApplyArgs::from_arg_matches(&matches)?)).await?.steps)
}

const RELAY: &str = "amqp://relay:hunter2@127.0.0.1:1/shop";

#[tokio::test]
async fn everything_is_listed_before_the_virtual_host_exists() -> anyhow::Result<()> {
    for path in ["", "/api", "/api/"] {
        assert_eq!(
            describe(&steps(RELAY, path, json!({})).await?),
            "in RabbitMQ:\n  rabbitmqctl add_vhost shop\n  rabbitmqctl add_user relay\n  \
             rabbitmqctl set_permissions -p shop relay '^postrider$' '^(amq\\.default|postrider)$' '^$'\n"
        );
    }
    let error = steps(RELAY, "/mistyped", json!({})).await.expect_err("no API");
    assert!(error.to_string().contains("check the path"), "{error}");
    Ok(())
}

#[tokio::test]
async fn a_user_with_wider_permissions_lacks_nothing() -> anyhow::Result<()> {
    let permissions = json!({"configure": "^post", "write": ".*", "read": ""});
    let resources =
        json!({"/api/vhosts/shop": {}, "/api/users/relay": {}, "/api/permissions/shop/relay": permissions});
    assert_eq!(steps(RELAY, "", resources).await?, []);
    Ok(())
}

#[tokio::test]
async fn a_certificate_login_is_not_taken_for_guest() -> anyhow::Result<()> {
    let resources = json!({"/api/vhosts/shop": {}, "/api/users/guest": {}});
    let url = "amqps://127.0.0.1:1/shop?auth_mechanism=external&certfile=/a.pem&keyfile=/b.pem";
    assert_eq!(steps(url, "", resources).await?, []);
    Ok(())
}

#[tokio::test]
async fn a_user_of_another_backend_gets_no_internal_copy() -> anyhow::Result<()> {
    let resources =
        json!({"/api/vhosts/shop": {}, "/api/nodes": [{"enabled_plugins": ["rabbitmq_auth_backend_ldap"]}]});
    let steps = steps(RELAY, "", resources).await?;
    assert!(
        steps.len() == 2 && steps.iter().all(|step| step.left_to.is_some() && !step.is_certain),
        "{steps:?}"
    );
    Ok(())
}
