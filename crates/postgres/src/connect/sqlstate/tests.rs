use super::*;

#[test]
fn every_listed_sqlstate_is_classified_as_listed() {
    let server = Server::parse("postgres://u:hunter2@h/d").expect("a good URL");
    let refused = |operation, code: &str| refused("connect", operation, code, "m", &server);
    for (row, (start, meaning, why)) in MEANINGS.iter().enumerate() {
        let earlier = MEANINGS[..row].iter().find(|(other, ..)| start.starts_with(other));
        assert!(!why.is_empty() && earlier.is_none(), "{start} is never reached: {earlier:?}");
        let code = format!("{start:0<5}");
        let is_stop = |error, expected| match error {
            Error::Stop(problem) => {
                assert!(!problem.cure.is_empty() && !problem.to_string().contains("hunter2"), "{problem}");
                problem.reason == expected
            }
            Error::Outage(_) | Error::Standby { .. } => false,
        };
        let is_outage =
            |error| matches!(error, Error::Outage(text) if text == format!("connect: m (SQLSTATE {code})"));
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
    for (message, cure) in [
        ("role \"u\" is not permitted to log in", "alter role u login"),
        ("Rolle »u« hat keine Berechtigung zum Einloggen", "alter role u login"),
        ("role \"u\" does not exist", "create role u"),
        ("kein pg_hba.conf-Eintrag für Host »127.0.0.1«", "select pg_reload_conf()"),
    ] {
        let Error::Stop(problem) = refused("connect", Operation::Connect, "28000", message, &server) else {
            panic!("{message} should be fatal")
        };
        assert!(problem.cure[0].starts_with(cure), "{message}: {problem}");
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
