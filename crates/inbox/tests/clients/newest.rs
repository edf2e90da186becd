//! Repeats the tests of the manual's examples with the newest versions of their dependencies.
//!
//! A failure means that a project that starts today cannot follow the manual. Examples that pin nothing always get the
//! newest versions, and the section on Prisma 7 is about that version.

use crate::conformance::orms;
use crate::frameworks;
use crate::project::newest::with_newest_versions;

macro_rules! repeat {
    ($($module:ident::$test:ident,)*) => {$(
        #[test]
        fn $test() -> anyhow::Result<()> {
            with_newest_versions($module::$test)
        }
    )*};
}

repeat! {
    frameworks::celery,
    frameworks::faststream,
    frameworks::nestjs,
    frameworks::spring_amqp,
    frameworks::watermill,
    orms::django,
    orms::drizzle,
    orms::flask_sqlalchemy,
    orms::gorm,
    orms::prisma8,
    orms::spring,
}
