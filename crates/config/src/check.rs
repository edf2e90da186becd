//! Validation rules that involve more than one key.

mod mapping;
mod marking;

use anyhow::{Result, ensure};

use crate::origin::{Origin, Values};
use crate::{Config, SecretUrl};

/// Returns an error for the first rule that is violated. Its message completes "failed to".
pub(crate) fn check(config: &Config, values: &Values) -> Result<()> {
    let Config { postgres, outbox, rabbitmq, retry, .. } = config;
    for (path, urls, password_file) in [
        ("postgres.url", postgres.url.as_slice(), &postgres.password_file),
        ("rabbitmq.url", rabbitmq.url.as_slice(), &rabbitmq.password_file),
        ("rabbitmq.urls", &rabbitmq.urls, &rabbitmq.password_file),
        // `password_file` is the AMQP password. The management API may have a separate login.
        ("rabbitmq.management_url", rabbitmq.management_url.as_slice(), &None),
    ] {
        let (section, _) = path.split_once('.').expect("a key's full name");
        if !urls.iter().any(SecretUrl::has_password) {
            continue;
        }
        let origin = &values[path].1;
        ensure!(
            *origin != Origin::Set,
            "read {path} from --set: it contains a password, which other users can see in the process \
             list; use the environment, the configuration file or {section}.password_file"
        );
        ensure!(
            password_file.is_none(),
            "choose a password: {path} ({origin}) contains one, and {section}.password_file is set as \
             well"
        );
    }
    ensure!(
        rabbitmq.url.is_none() || rabbitmq.urls.is_empty(),
        "choose a broker: rabbitmq.url ({}) and rabbitmq.urls ({}) are both set",
        values["rabbitmq.url"].1,
        values["rabbitmq.urls"].1
    );
    ensure!(
        !outbox.table.is_empty(),
        "read outbox.table from {}: it names no table",
        values["outbox.table"].1
    );
    ensure!(
        config.prune.archive_table.as_ref().is_none_or(|archive| !outbox.table.contains(archive)),
        "use an outbox table as prune.archive_table: archived rows would be published again"
    );
    mapping::check(config, values)?;
    marking::check(outbox)?;
    ensure!(
        retry.first <= retry.max,
        "use retry.first_ms = {} with retry.max_ms = {}: the first delay exceeds the maximum",
        retry.first.as_millis(),
        retry.max.as_millis()
    );
    Ok(())
}
