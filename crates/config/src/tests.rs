//! Tests for loading the configuration from files, the environment and flags.

use tempfile::{NamedTempFile, TempPath};

use super::*;
use crate::effective;
use crate::origin::Origin;

fn file_with(text: &str) -> TempPath {
    let path = NamedTempFile::new().expect("create a file").into_temp_path();
    std::fs::write(&path, text).expect("write the file");
    path
}

fn load(file: Option<&TempPath>, variables: &[(&str, &str)], set: &[&str]) -> Result<Loaded, String> {
    let sources = Sources {
        file: file.map(|file| file.to_path_buf()),
        variables: variables.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        set: set.iter().map(|&setting| setting.to_owned()).collect(),
    };
    sources.load().map_err(|error| error.to_string())
}

#[test]
fn the_two_urls_alone_are_enough() {
    let loaded = load(
        None,
        &[
            ("POSTRIDER_POSTGRES_URL", "postgres://a:b@c/d"),
            ("POSTRIDER_RABBITMQ_URL", "amqp://e"),
            ("HOME", "/"),
        ],
        &[],
    )
    .expect("load");
    let Config {
        consumers: _,
        recorded: _,
        runs_relay: _,
        accepted_differences: _,
        postgres,
        outbox,
        message,
        rabbitmq,
        limits,
        retry,
        quarantine,
        prune,
        canary,
        http,
        log,
        routes,
        recover,
        polling,
    } = loaded.config;
    assert_eq!((polling.interval, polling.lease), (Duration::from_millis(100), Duration::from_secs(10)));
    assert!(recover.auto);
    assert!(routes.is_empty());
    assert_eq!(postgres.url.expect("set").expose(), "postgres://a:b@c/d");
    assert_eq!((&*postgres.slot, &*postgres.publication), ("postrider", "postrider"));
    assert_eq!(postgres.report_every, Duration::from_secs(1));
    assert_eq!(outbox.table, ["postrider.outbox".parse().expect("a valid name")]);
    assert_eq!(outbox.columns(), postrider_relay::Columns::default());
    assert!(outbox.extra.is_empty() && outbox.defaults.is_empty() && rabbitmq.routes.is_empty());
    assert_eq!((message.format, &*outbox.message_prefix), (MessageFormat::Raw, ""));
    assert_eq!(rabbitmq.brokers().iter().map(SecretUrl::expose).collect::<Vec<_>>(), ["amqp://e"]);
    assert_eq!(
        (rabbitmq.fixed_exchange(), &*rabbitmq.exchange_type, rabbitmq.declare),
        ("postrider", "topic", true)
    );
    assert_eq!(rabbitmq.routing_key.to_string(), "{aggregate_type}.{event_type}");
    assert_eq!((rabbitmq.lanes, rabbitmq.window_events, rabbitmq.events_per_key), (8, 128, 1));
    assert_eq!(rabbitmq.confirm_timeout, Duration::from_secs(30));
    assert_eq!(rabbitmq.heartbeat, Duration::from_secs(10));
    assert_eq!(rabbitmq.message_bytes_max, 16 << 20);
    assert_eq!((limits.in_flight_events, limits.in_flight_bytes, limits.spill_bytes), (16384, 64 << 20, 0));
    assert_eq!((limits.events_per_second, limits.drain_timeout), (0, Duration::from_secs(10)));
    assert_eq!((retry.attempts, retry.first), (12, Duration::from_millis(100)));
    assert_eq!((retry.max, retry.jitter.to_string()), (Duration::from_secs(30), "0.2".to_owned()));
    assert_eq!((quarantine.scope, quarantine.unrouted), (QuarantineScope::Key, Unrouted::Key));
    assert_eq!(quarantine.burst_events, 50);
    assert_eq!(quarantine.retention, Some(Duration::from_hours(7 * 24)));
    assert_eq!((prune.older_than, prune.every), (None, Duration::from_secs(3600)));
    assert_eq!(canary.every, None);
    assert_eq!((&*http.listen, http.stalled_after), ("127.0.0.1:9465", Duration::from_secs(60)));
    assert_eq!((log.format, &*log.level), (LogFormat::Text, "info"));
    assert!(loaded.warnings.is_empty());
}

#[test]
fn the_example_reads_back_to_the_defaults() {
    let file = file_with(&example());
    let from_example = load(Some(&file), &[], &[]).expect("load the example");
    let defaults = load(None, &[], &[]).expect("load the defaults");
    assert_eq!(format!("{:?}", from_example.config), format!("{:?}", defaults.config));
    assert_eq!(from_example.values.len(), defaults.values.len());

    // The commented-out broker URLs must be valid too. The PostgreSQL URL is skipped because it needs the
    // system's root certificates.
    let rabbitmq: Vec<String> = example()
        .lines()
        .filter(|line| line.starts_with("# url") && line.contains("amqps://"))
        .map(|line| line.replace("# ", ""))
        .collect();
    assert_eq!(rabbitmq.len(), 2);
    for line in rabbitmq {
        let file = file_with(&format!("[rabbitmq]\n{line}"));
        load(Some(&file), &[], &[]).expect("load a commented line");
    }
}

#[test]
fn later_sources_override_earlier_ones() {
    let file = file_with("[rabbitmq]\nlanes = 2\nwindow_events = 2\nexchange = 'file'\n");
    let variables = [("POSTRIDER_RABBITMQ_WINDOW_EVENTS", "3"), ("POSTRIDER_RABBITMQ_EXCHANGE", "variable")];
    let loaded =
        load(Some(&file), &variables, &["rabbitmq.exchange=first", "rabbitmq.exchange=a=b"]).expect("load");
    let rabbitmq = loaded.config.rabbitmq;
    assert_eq!((rabbitmq.lanes, rabbitmq.window_events, rabbitmq.fixed_exchange()), (2, 3, "a=b"));
    assert_eq!(loaded.values["rabbitmq.lanes"].1, Origin::File { path: file.to_path_buf(), line: 2 });

    // `--config` overrides `POSTRIDER_CONFIG`.
    let path = file.to_str().expect("UTF-8");
    assert_eq!(load(None, &[("POSTRIDER_CONFIG", path)], &[]).expect("load").config.rabbitmq.lanes, 2);
    assert_eq!(load(None, &[("POSTRIDER_CONFIG", "")], &[]).expect("load").config.rabbitmq.lanes, 8);
    load(Some(&file), &[("POSTRIDER_CONFIG", "/nonexistent")], &[]).expect("load");
}

#[test]
fn explicit_window_limits_turn_extra_lanes_off_by_default() {
    for (set, expected) in [
        (&[][..], 24),
        (&["rabbitmq.lanes=8"], 0),
        (&["rabbitmq.window_events=16"], 0),
        (&["rabbitmq.lanes=2", "rabbitmq.extra_lanes=5"], 5),
    ] {
        assert_eq!(load(None, &[], set).expect("load").config.rabbitmq.extra_lanes, expected, "{set:?}");
    }
}

#[test]
fn unknown_names_are_rejected_with_a_suggestion() {
    for (variables, set, file, expected) in [
        (
            &[("POSTRIDER_RABBITMQ_EXCHNAGE", "x")][..],
            &[][..],
            "",
            "read POSTRIDER_RABBITMQ_EXCHNAGE: there is no key rabbitmq.exchnage; did you mean rabbitmq.exchange?",
        ),
        (
            &[],
            &["rabbitmq.lane=1"],
            "",
            "read --set: there is no key rabbitmq.lane; did you mean rabbitmq.lanes?",
        ),
        (&[], &["rabbitmq.slot=x"], "", "did you mean postgres.slot?"),
        (&[], &["rabitmq.url=x"], "", "read --set: there is no section rabitmq; did you mean rabbitmq?"),
        (&[], &["log.colour=x"], "", "there is no key log.colour; the keys of log are format, level"),
        (&[], &["lanes"], "", "read --set: expected section.key=value"),
        (
            &[],
            &[],
            "\n[postgres]\nslto = 'x'",
            "line 3: there is no key postgres.slto; did you mean postgres.slot?",
        ),
        (
            &[],
            &[],
            "[rabbitmq]\nmessage.preset = 'cap'",
            "line 2: this line is inside the section [rabbitmq]",
        ),
        (
            &[],
            &[],
            "rabbitmq.exchange = 'x'\n[rabbitmq]\nlanes = 1",
            "line 2: duplicate key: an earlier line such as `rabbitmq.KEY = …` already defines this \
             section; move that line below [rabbitmq]",
        ),
        (&[], &[], "[metrics]\nport = 1", "line 1: there is no section metrics; did you mean"),
        (&[], &[], "postgres = 'x'", "expected a table of keys"),
        (&[("POSTRIDER_POSTGRES_PASSWORD", "x")], &[], "", "did you mean postgres.password_file?"),
    ] {
        let file = file_with(file);
        let error = load(Some(&file), variables, set).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn unknown_sections_in_the_environment_are_warnings() {
    let variables = [("POSTRIDER_PORT", "tcp://1"), ("POSTRIDER_SERVICE_HOST", "1")];
    let loaded = load(None, &variables, &[]).expect("load");
    assert_eq!(
        loaded.warnings,
        [
            "the variable POSTRIDER_PORT names no section of the configuration and is ignored",
            "the variable POSTRIDER_SERVICE_HOST names no section of the configuration and is ignored",
        ]
    );
}

#[test]
fn url_from_the_environment_does_not_use_the_files_password() {
    let secret = file_with("secret");
    let path = secret.display();
    let file = file_with(&format!("[postgres]\nurl = 'postgres://a@b/c'\npassword_file = '{path}'"));
    let loaded = load(Some(&file), &[], &[]).expect("load");
    assert!(loaded.config.postgres.password.is_some() && loaded.warnings.is_empty());
    let loaded = load(Some(&file), &[("POSTRIDER_POSTGRES_URL", "postgres://d:e@f/c")], &[]).expect("load");
    assert!(loaded.config.postgres.password.is_none() && loaded.warnings.is_empty());

    let file = file_with(&format!("[rabbitmq]\nurls = ['amqp://a', 'amqp://b']\npassword_file = '{path}'"));
    let rabbitmq = load(Some(&file), &[("POSTRIDER_RABBITMQ_URL", "amqp://ops:x@a")], &[])
        .expect("load")
        .config
        .rabbitmq;
    assert!(rabbitmq.brokers().len() == 1 && rabbitmq.password.is_none());
}

#[test]
fn errors_name_the_key_the_source_and_the_expected_value() {
    for (variables, set, file, expected) in [
        (
            &[("POSTRIDER_RABBITMQ_LANES", "many")][..],
            &[][..],
            "",
            "read rabbitmq.lanes from POSTRIDER_RABBITMQ_LANES: expected a whole number from 1 to 256, got \"many\"",
        ),
        (&[], &["log.format=xml"], "", "read log.format from --set: expected one of text, json, got \"xml\""),
        (&[], &[], "[limits]\n\nin_flight_bytes = '64 MiB'", "line 3: expected a whole number from 1 to"),
        (&[], &[], "[limits]\nin_flight_bytes = 64 MiB", "line 2: "),
        (
            &[],
            &["rabbitmq.url=amqp://a", "rabbitmq.urls=amqp://b"],
            "",
            "choose a broker: rabbitmq.url (--set) and rabbitmq.urls (--set) are both set",
        ),
        (&[], &["retry.first_ms=2", "retry.max_ms=1"], "", "use retry.first_ms = 2 with retry.max_ms = 1"),
        (
            &[],
            &["rabbitmq.routing_key={aggregat}"],
            "",
            "read rabbitmq.routing_key from --set: {aggregat} is unknown",
        ),
        (&[], &["outbox.table="], "", "read outbox.table from --set: "),
    ] {
        let file = file_with(file);
        let error = load(Some(&file), variables, set).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_secret_comes_from_a_file_and_is_never_shown() {
    let password = file_with("hunter2\n");
    let path = password.to_str().expect("UTF-8");
    let by_file = format!("rabbitmq.password_file={path}");
    let loaded = load(None, &[("POSTRIDER_RABBITMQ_URL", "amqp://app@a")], &[&by_file]).expect("load");
    assert_eq!(loaded.config.rabbitmq.password.as_ref().expect("set").read(), Ok("hunter2".to_owned()));
    assert!(!format!("{loaded:?}{}", effective(&loaded)).contains("hunter2"));
    let variables =
        [("POSTRIDER_RABBITMQ_URLS", "amqp://app:hunter2@a"), ("POSTRIDER_POSTGRES_URL", "password=hunter2")];
    let loaded = load(None, &variables, &[]).expect("load");
    assert_eq!(loaded.config.rabbitmq.urls[0].expose(), "amqp://app:hunter2@a");
    assert!(!format!("{loaded:?}{}", effective(&loaded)).contains("hunter2"));

    for (variables, set, file, expected) in [
        (
            &[("POSTRIDER_RABBITMQ_URL", "amqp://app:hunter2@a")][..],
            &[&*by_file][..],
            "",
            "rabbitmq.url (POSTRIDER_RABBITMQ_URL) contains one, and rabbitmq.password_file is set as well",
        ),
        (&[], &["postgres.password=hunter2"], "", "passwords are not accepted in flags"),
        (
            &[],
            &["postgres.url=postgres://a:hunter2@b"],
            "",
            "read postgres.url from --set: it contains a password",
        ),
        (
            &[],
            &["rabbitmq.urls=amqp://a,amqp://a:hunter2@b"],
            "",
            "read rabbitmq.urls from --set: it contains a password",
        ),
        (&[], &["rabbitmq.url=http://a:hunter2@b"], "", "expected an amqp:// or amqps:// URL"),
        (&[("POSTRIDER_POSTGRES_PASSWORD", "hunter2")], &[], "", "there is no key"),
        (&[], &[], "[rabbitmq]\nurl = 'amqp://a:hunter2@b", "line 2: "),
        (&[], &["rabbitmq.password_file=/nonexistent"], "", "read rabbitmq.password_file /nonexistent: "),
    ] {
        let file = file_with(file);
        let error = load(Some(&file), variables, set).expect_err(expected);
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn effective_configuration_shows_sources_and_masks_passwords() {
    let variables = [
        ("POSTRIDER_POSTGRES_URL", "postgres://app:hunter2@db/shop"),
        ("POSTRIDER_RABBITMQ_URLS", "amqp://a:hunter2@x,amqp://a:hunter2@y"),
    ];
    let text = effective(&load(None, &variables, &["rabbitmq.lanes=4"]).expect("load"));
    assert!(!text.contains("hunter2"), "{text}");
    for line in [
        "[postgres]",
        "url = \"postgres://app:***@db/shop\"  # POSTRIDER_POSTGRES_URL",
        "# password_file is not set",
        "slot = \"postrider\"",
        "urls = [\"amqp://a:***@x\", \"amqp://a:***@y\"]  # POSTRIDER_RABBITMQ_URLS",
        "lanes = 4  # --set",
    ] {
        assert!(text.lines().any(|found| found == line), "{line}: {text}");
    }
    toml::from_str::<toml::Table>(&text).expect("TOML");
}

#[test]
fn routes_do_not_inherit_top_level_message_settings() {
    let text = "[message]\nown_headers = false\n[outbox]\ntable = \"shop.events\"\n[[route]]\nevents = [\"order.*\"]\n\
                instead = true\nmessage.preset = \"cap\"\n[[route]]\nrabbitmq.exchange = \"audit\"\n";
    let file = file_with(text);
    let loaded = load(Some(&file), &[("POSTRIDER_RABBITMQ_LANES", "3")], &[]).expect("load");
    let [cap, audit] = &loaded.config.routes[..] else { panic!("{:?}", loaded.config.routes) };
    assert_eq!((&cap.events[..], cap.instead), (&["order.*".to_owned()][..], true));
    assert_eq!(cap.config.rabbitmq.fixed_exchange(), "cap.default.router");
    assert_eq!((&audit.events[..], audit.instead), (&[][..], false));
    assert_eq!((audit.config.rabbitmq.fixed_exchange(), audit.config.message.own_headers), ("audit", true));
    assert_eq!((&*audit.config.outbox.table[0].table, audit.config.rabbitmq.lanes), ("events", 3));
    let shown = effective(&loaded);
    assert!(shown.contains("[[route]]") && shown.contains("message.preset = \"cap\""), "{shown}");
}

#[test]
fn invalid_route_keys_are_rejected() {
    let check = |lines: &str, expected: &str| {
        let file = file_with(&format!("[[route]]\n{lines}\n"));
        let error = load(Some(&file), &[], &[]).expect_err(lines);
        assert!(error.contains(expected), "{error}");
    };
    check("rabbitmq.lanes = 4", "rabbitmq.lanes cannot be set per route");
    check("postgres.slot = \"a\"", "postgres: expected events");
    check("message.prest = \"cap\"", "did you mean message.preset?");
    check("events = [1]", "events: expected strings");
    check("rabbitmq.routing_key = \"{nobody}\"", "(in the route of");
}

#[test]
fn a_consumer_is_described_with_defaults_and_printed_without_its_password() {
    let loaded = load_file(
        "[[consumer]]\nname = 'billing'\nbind = 'order.*'\ninbox = 'postgres://ops:hunter2@db/billing'",
    )
    .expect("load");
    let (config, consumer) = (&loaded.config, &loaded.config.consumers[0]);
    assert_eq!(consumer.queues(), ["billing"]);
    assert!(
        consumer.receives(config, "postrider", "order.placed")
            && !consumer.receives(config, "postrider", "bank.changed")
    );
    let printed = format!("{} {config:?}", effective(&loaded));
    assert!(
        printed.contains("inbox = \"postgres://ops:***@db/billing\"") && !printed.contains("hunter2"),
        "{printed}"
    );
}

#[test]
fn an_inbox_gets_only_the_password_that_is_meant_for_its_server() {
    let secret = file_with("secret");
    let own_file = format!("inbox_password_file = '{}'", secret.display());
    let operator = ("POSTRIDER_POSTGRES_URL", "postgres://ops:x@staging:1/orders");
    let other = |inbox| ("POSTRIDER_CONSUMER_MY_BILLING_INBOX", inbox);
    for (inbox, more, variable, expected, has_password) in [
        ("billing", "", None, "relay@db:5432/billing", true),
        ("billing", "", Some(operator), "ops@staging:1/billing", true),
        ("postgres://far/billing", "", None, "relay@far:5432/billing", false),
        ("postgres://far/billing", &*own_file, None, "relay@far:5432/billing", true),
        ("postgres://far/billing", &*own_file, Some(operator), "ops@far:5432/billing", false),
        ("postgres://own@far/billing", &*own_file, Some(operator), "own@far:5432/billing", true),
        (
            "postgres://own@far/billing",
            &*own_file,
            Some(other("postgres://a@near/b")),
            "a@near:5432/b",
            false,
        ),
        ("postgres://own@far/billing", &*own_file, Some(other("copy")), "relay@db:5432/copy", true),
    ] {
        let file = file_with(&format!(
            "[postgres]\nurl = 'postgres://relay@db/orders'\npassword_file = '{}'\n\
             [[consumer]]\nname = 'my-billing'\nbind = '#'\ninbox = '{inbox}'\n{more}",
            secret.display()
        ));
        let loaded = load(Some(&file), variable.as_slice(), &[]).expect("load");
        let server = loaded.config.consumers[0].inbox_server().expect("a server").expect("another database");
        assert_eq!(server.redacted(), format!("postgres://{expected}"));
        assert_eq!(server.password_verifier().expect("read").is_some(), has_password, "{inbox} {variable:?}");
        assert_eq!(loaded.warnings, [""; 0]);
    }
}

#[test]
fn a_variable_for_an_inbox_must_name_one_consumer() {
    let file = file_with(
        &["a", "b-c", "b_c"].map(|name| format!("[[consumer]]\nname = '{name}'\nbind = '#'\n")).concat(),
    );
    let with = |variable| load(Some(&file), &[(variable, "false")], &[]);
    assert!(!with("POSTRIDER_CONSUMER_A_INBOX").expect("load").config.consumers[0].has_inbox());
    assert!(
        with("POSTRIDER_CONSUMER_AA_INBOX")
            .expect_err("misspelt")
            .contains("one of POSTRIDER_CONSUMER_A_INBOX")
    );
    assert!(with("POSTRIDER_CONSUMER_B_C_INBOX").expect_err("ambiguous").contains("several consumers"));
}

#[test]
fn no_form_of_an_inbox_prints_its_password() {
    for (inbox, is_valid) in [
        ("host=h password=hunter2", true),
        ("jdbc:postgresql://h/d?user=o&password=hunter2", true),
        ("postgres://:hunter2@h/d", true),
        ("Host=h;Password=hunter2", false),
        ("Server=h; User Id=o; Pwd=hunter2", false),
        ("host=h;password=hunter2", false),
        ("postgres://o:hunter2/x@h/d", false),
        ("postgres://o:hunter2", false),
        ("o:hunter2@h/d", false),
    ] {
        let loaded = load_file(&format!("[[consumer]]\nname = 'a'\nbind = '#'\ninbox = '{inbox}'"));
        assert_eq!(loaded.is_ok(), is_valid, "{inbox}");
        let printed = loaded.map_or_else(|error| error, |it| format!("{} {:?}", effective(&it), it.config));
        assert!(!printed.contains("hunter2"), "{printed}");
    }
}

#[test]
fn a_configuration_can_be_checked_without_its_secrets() {
    let sources = |file: &TempPath| Sources { file: Some(file.to_path_buf()), ..Sources::default() };
    let text = "[postgres]\nurl = 'postgres://a@b/c?sslrootcert=/absent'\npassword_file = 'absent'\n\
        [rabbitmq]\nurl = 'amqps://a@b?cacertfile=/absent'\npassword_file = 'absent'";
    let (valid, misspelt) = (file_with(text), file_with(&text.replace("sslrootcert", "sslrotcert")));
    assert!(sources(&valid).load().is_err());
    sources(&valid).load_without_secrets().expect("load");
    assert!(sources(&misspelt).load_without_secrets().is_err());
}

#[test]
fn a_slip_in_a_pattern_is_refused() {
    let load = |pattern: &str| load_file(&format!("[[consumer]]\nname = 'a'\nbind = ['a.b', \"{pattern}\"]"));
    for (pattern, cause) in [
        ("order.placed,order.paid", "as a list"),
        ("order.placed; order.paid", "as a list"),
        ("order.paid ", "a space"),
        (" order.paid", "a space"),
        ("order. paid", "a space"),
        ("order.paid\\u00a0", "a space"),
        ("order.paid\\n", "a space"),
        ("order.placed\\norder.paid", "invisible"),
        ("order.paid\\u200b", "invisible"),
        ("'order.paid'", "a quote"),
        ("[order.paid]", "a bracket"),
        ("order.", "a dot"),
        ("order..paid", "a dot"),
    ] {
        let error = load(pattern).expect_err(pattern);
        assert!(error.contains(cause), "{pattern}: {error}");
    }
    for pattern in ["", "#", "*.paid.#", "Order Placed", "Shop.Events:OrderPaid", "commande.payée"] {
        load(pattern).expect(pattern);
    }
}

#[test]
fn a_faulty_consumer_section_is_refused_with_its_cause() {
    for (text, cause) in [
        ("[consumer]\nname = 'a'", "write [[consumer]]"),
        ("[[consumer]]\nname = 'a'", "missing field `bind`"),
        ("[[consumer]]\nname = 'a'\nbind = []", "bind is empty"),
        ("[[consumer]]\nname = 'a'\nbind = '#'\nqeue = 'b'", "unknown field `qeue`"),
        ("[[consumer]]\nname = 'a'\nbind = '#'\ninbox = 1", "true or false"),
        ("[[consumer]]\nname = 'a'\nbind = '#'\nhash_header = 'h'", "needs partitions"),
        (
            "[[consumer]]\nname = 'a'\nbind = '#'\n[[consumer]]\nname = 'a'\nbind = 'b'",
            "another section has the name",
        ),
        (
            "[[consumer]]\nname = 'a'\nbind = '#'\n[[consumer]]\nname = 'b'\nqueue = 'a'\nbind = '#'",
            "already reads the queue",
        ),
    ] {
        let error = load_file(text).expect_err(text);
        assert!(error.contains(cause), "{text}: {error}");
    }
}

fn load_file(text: &str) -> Result<Loaded, String> {
    load(Some(&file_with(text)), &[], &[])
}
