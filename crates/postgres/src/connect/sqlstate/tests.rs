use super::*;

#[test]
fn every_listed_sqlstate_is_classified_as_listed() {
    let server = Server::parse("postgres://u:hunter2@h/d").expect("a good URL");
    let refused = |operation, code: &str| refused("connect", operation, code, "postrider", &server);
    for (row, (start, meaning, why)) in MEANINGS.iter().enumerate() {
        let earlier = MEANINGS[..row].iter().find(|(other, ..)| start.starts_with(other));
        assert!(!why.is_empty() && earlier.is_none(), "{start} is never reached: {earlier:?}");
        let code = format!("{start:0<5}");
        let is_stop = |error, expected| match error {
            Error::Stop(problem) => {
                assert!(!problem.to_string().contains("hunter2"), "{problem}");
                problem.reason == expected
            }
            Error::Outage(_) | Error::Standby { .. } => false,
        };
        let is_outage = |error| matches!(error, Error::Outage(outage) if outage.message == format!("connect: postrider (SQLSTATE {code})"));
        let (stream, ours, others) = (Operation::Replicate, Operation::Relay, Operation::Create);
        let as_listed = match *meaning {
            Meaning::Fatal(reason) => {
                [stream, ours, others].iter().all(|&d| is_stop(refused(d, &code), reason))
            }
            Meaning::FatalForOwnTables => {
                is_stop(refused(ours, &code), Reason::NoSchema) && is_outage(refused(others, &code))
            }
            Meaning::FatalForStream(reason) => {
                is_stop(refused(stream, &code), reason) && is_outage(refused(ours, &code))
            }
            Meaning::Standby => matches!(refused(stream, &code), Error::Standby { pid: None }),
            Meaning::Ambiguous | Meaning::Outage => {
                is_outage(refused(stream, &code)) && !is_fatal(stream, &code)
            }
        };
        assert!(as_listed, "{code} {meaning:?}");
    }
}

#[test]
fn login_errors_get_the_right_fix_in_any_language() {
    let server = Server::parse("postgres://u:hunter2@h/d").expect("a good URL");
    let authenticated = Some("InitializeSessionUserId");
    for (message, routine, expected) in [
        ("role \"u\" is not permitted to log in", None, Some("alter role u login")),
        ("Rolle »u« hat keine Berechtigung zum Einloggen", authenticated, Some("alter role u login")),
        ("role \"u\" does not exist", authenticated, Some("create role u")),
        ("kein pg_hba.conf-Eintrag für Host »127.0.0.1«", None, Some("select pg_reload_conf()")),
        ("LDAP authentication failed for user \"u\"", Some("auth_failed"), None),
    ] {
        let error =
            classify("connect", Operation::Connect, Refusal { code: "28000", message, routine }, &server);
        assert!(matches!(error, Error::Stop(_)), "{error}");
        assert_first_fix(&error, expected);
    }
}

fn assert_first_fix(error: &Error, expected: Option<&str>) {
    let (_, fixes) = error.description_and_fix();
    let is_expected =
        expected.map_or(fixes.is_empty(), |start| fixes.first().is_some_and(|fix| fix.starts_with(start)));
    assert!(is_expected, "expected {expected:?}: {error}");
}

#[test]
fn a_fix_is_printed_only_for_an_object_that_it_repairs() {
    use Operation::{Create, Operate, Poll, Relay, Replicate};
    let server = Server::parse("postgres://u@h/shop").expect("a good URL");
    let (init, grants) = (Some("postrider init"), Some("grant usage on schema postrider"));
    for (operation, code, message, expected) in [
        (Relay, "42P01", "relation \"postrider.relay\" does not exist", init),
        (Relay, "42P01", "relation \"shop.events\" does not exist", None),
        (Relay, "42703", "column q.cause does not exist", init),
        (Relay, "42703", "column o.sent_at does not exist", None),
        (Relay, "42501", "keine Berechtigung für Tabelle quarantine", grants),
        (Relay, "42501", "permission denied for schema postrider", grants),
        (Relay, "42501", "permission denied for function check_coverage", init),
        (Relay, "42501", "permission denied for function pg_control_system", None),
        (Relay, "42501", "permission denied for table outbox", None),
        (Poll, "42501", "permission denied for sequence captured_seq_seq", grants),
        (Poll, "42501", "permission denied for view pg_locks", None),
        (Operate, "42501", "permission denied for table command", Some("grant postrider_operator")),
        (Operate, "42501", "permission denied for table orders", None),
        (Replicate, "42501", "permission denied to start WAL sender", Some("alter role u replication")),
        (Replicate, "42501", "permission denied for function pg_drop_replication_slot", None),
        (Create, "42501", "permission denied for database shop", Some("grant create on database")),
        (Create, "42501", "permission denied for language plpgsql", None),
    ] {
        assert_first_fix(&refused("work", operation, code, message, &server), expected);
    }
}

#[test]
fn peer_authentication_failure_is_explained() {
    let server = Server::parse("postgres://u:hunter2@/d?host=/var/run/postgresql").expect("a good URL");
    let message = "Peer authentication failed for user \"u\"";
    let Error::Stop(problem) = refused("connect", Operation::Connect, "28000", message, &server) else {
        panic!("expected a fatal error")
    };
    assert!(problem.cure.is_empty() && problem.why.contains("run this as that user"), "{problem}");
}

#[test]
fn only_permanent_errors_are_fatal() {
    for (code, expected) in [
        ("28P01", Some(Reason::Password)),
        ("28000", Some(Reason::Login)),
        ("3D000", Some(Reason::NoDatabase)),
        ("42501", Some(Reason::Rights)),
        ("22P05", Some(Reason::Unsendable)),
        ("54000", Some(Reason::Unsendable)),
        ("25006", None),
        ("57P03", None),
        ("53300", None),
        ("08006", None),
        ("99999", None),
    ] {
        assert_eq!(fatal_reason(Operation::Replicate, code), expected, "{code}");
    }
}
