//! Notes a server that is newer than the ones that this release was tested with.

use postrider_service::metrics::Side;

use super::finding::{Finding, Level};
use super::list::Code;

/// The newest major version that the tests have passed on.
const TESTED_POSTGRES: u32 = 19;
/// The newest release series that the tests have passed on.
const TESTED_RABBITMQ: (u32, u32) = (4, 3);

pub(super) fn postgres(major: u32) -> Option<Finding> {
    (major > TESTED_POSTGRES)
        .then(|| note(Side::Postgres, &format!("PostgreSQL {major}"), &TESTED_POSTGRES.to_string()))
}

pub(super) fn rabbitmq((major, minor): (u32, u32)) -> Option<Finding> {
    let tested = format!("{}.{}", TESTED_RABBITMQ.0, TESTED_RABBITMQ.1);
    ((major, minor) > TESTED_RABBITMQ)
        .then(|| note(Side::Broker, &format!("RabbitMQ {major}.{minor}"), &tested))
}

fn note(side: Side, server: &str, tested: &str) -> Finding {
    let what =
        format!("{server} is newer than {tested}, the newest version that this release was tested with");
    let why = "a new server feature could affect delivery without being reported; look for a newer Postrider";
    Finding::new(Code::NewerServer, side, Level::Note, what, why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_untested_versions_are_noted() {
        assert!([14, TESTED_POSTGRES].map(postgres).iter().all(Option::is_none));
        assert!([(3, 13), TESTED_RABBITMQ].map(rabbitmq).iter().all(Option::is_none));
        for (finding, server) in [
            (postgres(20), "PostgreSQL 20 "),
            (rabbitmq((4, 10)), "RabbitMQ 4.10 "),
            (rabbitmq((5, 0)), "RabbitMQ 5.0 "),
        ] {
            let finding = finding.expect("a note");
            assert!(finding.level == Level::Note && finding.what.starts_with(server), "{finding:?}");
        }
    }
}
