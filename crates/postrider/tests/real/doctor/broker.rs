//! `doctor` findings about RabbitMQ, on a private node with the management plugin.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::authority::Validity;
use testenv::consumer::{Queue, QueueKind};
use testenv::{Addresses, RabbitMq, RabbitMqOptions, Scope, lack};

use super::fixture::{Case, Doctor, PASSWORD, Renewal, fixes};
use crate::support::TestEnv;

/// The cases run in order, and each leaves the broker in a working state.
const CASES: [Case; 22] = [
    Case::with_manual_fix("PR-060", &["set rabbitmq.url = amqp://127.0.0.1:1"], &["restore"]),
    Case::with_manual_fix("PR-061", &["set rabbitmq.url = amqps://127.0.0.1:{port}"], &["restore"]),
    Case::with_manual_fix(
        "PR-062",
        &["rabbitmqadmin declare user name=user password=wr0ng-secret tags=", "set rabbitmq.url = {url}"],
        &["rabbitmqctl change_password user relay-secret"],
    ),
    // The user now exists, but has no permissions.
    Case::with_printed_fix("PR-063", &["set rabbitmq.url = {url}new"], &[]),
    Case::with_printed_fix(
        "PR-066",
        &[
            "set rabbitmq.url = {url}",
            "rabbitmqadmin declare permission vhost=/ user=user configure='^$' write='.*' read='.*'",
        ],
        &[],
    ),
    Case::with_printed_fix(
        "PR-067",
        &[
            "set rabbitmq.url = {url}",
            "rabbitmqadmin declare permission vhost=/ user=user configure='^$' write='^$' read='.*'",
        ],
        &[],
    ),
    Case::with_manual_fix(
        "PR-068",
        &["rabbitmqctl set_topic_permissions user {n} ^order[.] .*"],
        &["rabbitmqctl clear_topic_permissions user"],
    ),
    Case::with_printed_fix(
        "PR-073",
        &["rabbitmqadmin declare user name=user password=relay-secret tags="],
        &[],
    ),
    Case::with_printed_fix(
        "PR-064",
        &["set rabbitmq.exchange = {n}_missing", "set rabbitmq.declare = false"],
        &["restore"],
    ),
    Case::with_printed_fix("PR-065", &["set rabbitmq.exchange_type = direct"], &["restore"]),
    Case::with_manual_fix(
        "PR-069",
        &["rabbitmqctl set_vm_memory_high_watermark 0"],
        &["rabbitmqctl set_vm_memory_high_watermark 0.8"],
    ),
    Case::with_printed_fix("PR-070", &["set rabbitmq.url = {guest}?channel_max=4"], &["restore"]),
    Case::with_manual_fix(
        "PR-071",
        &["rabbitmqctl eval 'application:set_env(rabbit, frame_max, 4096).'"],
        &["rabbitmqctl eval 'application:set_env(rabbit, frame_max, 131072).'"],
    ),
    Case::with_printed_fix(
        "PR-075",
        &[
            "rabbitmqadmin delete binding source={n} destination_type=queue destination={n} properties_key=%23",
        ],
        &[],
    ),
    // The exchange has a queue, but not for the route of this row.
    Case::with_manual_fix(
        "PR-075",
        &[
            "rabbitmqadmin declare binding source={n} destination={n} routing_key=order.paid",
            "rabbitmqadmin delete binding source={n} destination_type=queue destination={n} properties_key=%23",
            "select postrider.emit('order', '1', 'placed', '1')",
        ],
        &["rabbitmqadmin declare binding source={n} destination={n} routing_key='#'"],
    ),
    Case::with_manual_fix(
        "PR-133",
        &["rabbitmqadmin declare binding source={n} destination={n} routing_key='order*'"],
        &[
            "rabbitmqadmin delete binding source={n} destination_type=queue destination={n} properties_key=order%2A",
        ],
    ),
    Case::with_printed_fix(
        "PR-076",
        &[r#"rabbitmqadmin declare policy name=short pattern={n} definition='{"max-length":5}'"#],
        &["rabbitmqadmin delete policy name=short"],
    ),
    Case::with_printed_fix(
        "PR-076",
        &[r#"rabbitmqadmin declare policy name=brief pattern={n} definition='{"message-ttl":60000}'"#],
        &[],
    ),
    Case::with_printed_fix(
        "PR-077",
        &[
            "rabbitmqadmin declare queue name=passing durable=false",
            "rabbitmqadmin declare binding source={n} destination=passing routing_key=none",
        ],
        &["rabbitmqadmin delete queue name=passing"],
    ),
    Case::with_printed_fix(
        "PR-078",
        &[r#"rabbitmqadmin declare policy name=limit pattern={n} definition='{"delivery-limit":3}'"#],
        &["rabbitmqadmin delete policy name=limit"],
    ),
    // A classic queue has no delivery limit in any version.
    Case::with_printed_fix(
        "PR-079",
        &[
            "rabbitmqadmin declare queue name=classic",
            "rabbitmqadmin declare binding source={n} destination=classic routing_key=none",
        ],
        &["rabbitmqadmin delete queue name=classic"],
    ),
    Case::with_manual_fix(
        "PR-074",
        &[
            "rabbitmqctl eval 'application:set_env(rabbit, collect_statistics, none).'",
            "rabbitmqadmin declare queue name=silent",
            "rabbitmqadmin declare binding source={n} destination=silent routing_key=none",
        ],
        &["rabbitmqadmin delete queue name=silent"],
    ),
];

/// Checks the warnings about expiring certificates, then about clock skew by moving the clock to the year
/// 4095.
async fn certificates_and_clocks(doctor: &mut Doctor, broker: &RabbitMq) -> Result<()> {
    let files = broker.certificates().context("find the server's certificates")?;
    let [authority, certificate, key] =
        ["authority.pem", "server.pem", "server.key"].map(|file| files.authority().with_file_name(file));
    let url = broker.tls_url("guest", "guest", "/").context("find the broker's TLS port")?;
    let (authority, certificate, key) = (authority.display(), certificate.display(), key.display());
    doctor.define("{tls}", format!("{url}?cacertfile={authority}&certfile={certificate}&keyfile={key}"));
    doctor.step("set rabbitmq.url = {tls}").await?;
    doctor.wait_resolved(&["PR-007", "PR-008", "PR-009"]).await?;
    let renewal = Renewal::new(files)?;
    renewal.install(Validity::Short)?;
    broker.ctl().eval("ssl:clear_pem_cache().").await?;
    // The relay uses the same file as its client certificate.
    doctor.find("PR-008").await?;
    let finding = doctor.find("PR-007").await?;
    renewal.install(Validity::Long)?;
    for fix in fixes(&finding) {
        doctor.step(&fix).await?;
    }
    doctor.wait_resolved(&["PR-007", "PR-008"]).await?;
    doctor.step("time 4095-12-20").await?;
    let found = doctor.findings().await?;
    for (number, side) in
        [("PR-007", "broker"), ("PR-008", "broker"), ("PR-009", "broker"), ("PR-009", "postgres")]
    {
        let is_found = found.iter().any(|finding| finding["number"] == number && finding["side"] == side);
        ensure!(is_found, "expected {number} of {side}: {found:#?}");
    }
    doctor.step("restore").await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn broker_problems_are_found_and_fixed() -> Result<()> {
        // Only version 1 has this command.
        let help = Command::new("rabbitmqadmin").args(["help", "subcommands"]).output();
        lack::require(
            help.is_ok_and(|output| output.status.success()),
            "version 1 of rabbitmqadmin, which RabbitMQ's packages have only before 4.3",
        )?;
        let options =
            RabbitMqOptions { plugins: vec!["rabbitmq_management"], tls: true, ..Default::default() };
        let broker = RabbitMq::start(options).await?;
        // Quorum queues report their policies once per tick.
        broker.ctl().eval("application:set_env(rabbit, quorum_tick_interval, 500).").await?;
        let shared = Scope::shared("doctor broker").await?;
        let addresses = Addresses {
            rabbitmq_port: broker.port(),
            ctl: broker.ctl().clone(),
            ..shared.addresses().clone()
        };
        let scope = Scope::create(addresses, "doctor broker").await?;
        let queue = Queue::bound(&scope.amqp_url(), scope.name(), QueueKind::Quorum, scope.name()).await?;
        let env = TestEnv::with_queue(scope, queue).await?;
        env.admin.expect(&["init"]).await?;
        env.grant().await?;
        let mut doctor = Doctor::new(env);
        doctor.with_management(&broker.management_url().context("find the management API")?);
        doctor.define("{port}", broker.port().to_string());
        doctor.define("{guest}", broker.guest_url());
        doctor.define("{url}", broker.url("user", PASSWORD, ""));
        doctor.define("\"QUEUE\"", format!("{:?}", doctor.env.name()));

        // From 4.1 on, a broker with a `frame_max` below 8192 accepts no connection at all.
        let small_frames = broker.ctl().eval(r#"rabbit_misc:version() < "4.1"."#).await?.trim() == "true";
        // From 4.3 on, a broker refuses a transient queue that is not exclusive.
        let transient_queues = broker.ctl().eval(r#"rabbit_misc:version() < "4.3"."#).await?.trim() == "true";
        let is_possible = |case: &&Case| match case.number {
            "PR-071" => small_frames,
            "PR-077" => transient_queues,
            _ => true,
        };
        for case in CASES.iter().filter(is_possible) {
            doctor.check_case(case).await?;
        }
        certificates_and_clocks(&mut doctor, &broker).await?;
        let left = doctor.findings().await?;
        let of_broker = left.iter().filter(|finding| finding["side"] == "broker").count();
        ensure!(of_broker == 0, "{left:#?}");
        // `doctor` must not leave test messages in the queue.
        doctor.env.expect_empty_queue().await
    }
}
