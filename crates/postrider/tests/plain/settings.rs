//! How `postrider config` reads URLs and variables.

use crate::support::postrider;

/// Returns the exit code and all output.
fn config(name: &str, value: &str) -> (Option<i32>, String) {
    let output = postrider(&[(&format!("POSTRIDER_{name}"), value)], &["config"]);
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn no_form_leaks_a_password() {
    let mut leaks = Vec::new();
    for (variable, form) in [
        ("POSTGRES_URL", "postgres://u:{}@h/d"),
        ("POSTGRES_URL", "postgresql+psycopg://u:{}@h:1?sslmode=require"),
        ("POSTGRES_URL", "jdbc:postgresql://h/d?user=u&password={}"),
        ("POSTGRES_URL", "postgres://h?pass%77ord={}"),
        ("POSTGRES_URL", "postgres://h/d;password={}"),
        ("POSTGRES_URL", "host=h password={}"),
        ("POSTGRES_URL", "host=h;password={}"),
        ("POSTGRES_URL", "Server=h;User Id=u;Pwd={}"),
        ("POSTGRES_URL", "u:{}@h/d"),
        ("RABBITMQ_URL", "amqp://u:{}@h/v"),
        ("RABBITMQ_MANAGEMENT_URL", "https://u:{}@h"),
    ] {
        for password in [
            "Secret",
            "a?Secret=1",
            "1?Secret=1",
            "1/a?Secret=1",
            "a&Secret=1",
            "a Secret=1",
            "Secret=1",
            "a@Secret",
            "Secret://Secret",
            "1#Secret",
            "a;Secret",
            "%Secret",
            "a'Secret",
        ] {
            let url = form.replace("{}", password);
            let (code, output) = config(variable, &url);
            assert!(matches!(code, Some(0 | 2)), "{url}: {output}");
            leaks.extend(
                output.lines().filter(|line| line.contains("Secret")).map(|line| format!("{url}: {line}")),
            );
        }
    }
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[test]
fn variables_are_cleaned_or_reported() {
    for (name, value, code, expected) in [
        ("RABBITMQ_EXCHANGE", "shop\r\n", 0, "exchange = \"shop\""),
        ("RABBITMQ_EXCHANGE", "\"shop\"", 0, "exchange = \"shop\""),
        ("RABBITMQ_LANES", "'3'\n", 0, "lanes = 3"),
        ("POSTGRES_URL", "\"postgres://u@h/d\"", 0, "url = \"postgres://u@h/d\""),
        ("OUTBOX_TABLE", "\"Outbox\"", 0, "'\"Outbox\"'"),
        ("OUTBOX_ONLY", "\"event_type=X\"", 0, "only = [\"event_type=X\"]"),
        ("OUTBOX_ONLY", "event_type=\"X\"", 2, "did you mean event_type=X?"),
        ("POSTGRES_PORT", "tcp://h:5432", 0, "Kubernetes"),
        ("POSTGRES_RW_SERVICE_HOST", "h", 0, "Kubernetes"),
        ("RABBITMQ_PORT_5672_TCP_PROTO", "tcp", 0, "Kubernetes"),
        ("HTTP_SERVICE_PORT_METRICS", "9465", 0, "Kubernetes"),
        ("POSTGRES_SLOTT", "a", 2, "postgres.slot"),
    ] {
        let (actual, output) = config(name, value);
        assert!(actual == Some(code) && output.contains(expected), "{name}={value}: {output}");
    }
}
