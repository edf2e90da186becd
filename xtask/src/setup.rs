//! Provides the servers and tools of a command before its long build, so that the user need not wait to be asked.

use anyhow::Result;
use provision::versions::Versions;
use provision::{Tool, interactive};
use xtask::cli::{
    BenchArgs, ChaosArgs, CompatArgs, Consent, DemoArgs, DistArgs, HttpLoadArgs, InteropArgs, ModelArgs,
    Other, Part, Task, TestArgs,
};

/// Finds or installs what `task` needs.
pub(crate) fn provide(task: &Task) -> Result<()> {
    // Report an invalid choice of servers before any work starts.
    Versions::selected()?;
    interactive::assume_downloads(false);
    match task {
        Task::Bench(BenchArgs { against: Some(Other::Debezium), yes, .. }) => {
            interactive::downloads(*yes)?;
            interactive::servers(*yes).map(drop)
        }
        Task::Demo(DemoArgs { yes, .. })
        | Task::Bench(BenchArgs { yes, .. })
        | Task::HttpLoad(HttpLoadArgs { yes, .. })
        | Task::Chaos(ChaosArgs { yes, .. })
        | Task::Model(ModelArgs { yes, .. })
        | Task::Servers(Consent { yes }) => interactive::servers(*yes).map(drop),
        Task::Logins => interactive::servers(false).map(drop),
        Task::Shop(Consent { yes }) => {
            interactive::downloads(*yes)?;
            interactive::servers(*yes)?;
            interactive::tools(&[Tool::PYTHON, Tool::NODE], *yes)
        }
        Task::Dist(DistArgs { only: Some(Part::Relay), yes, .. }) => interactive::tools(&[Tool::PIP], *yes),
        Task::Dist(DistArgs { yes, .. }) => {
            interactive::tools(&[Tool::PYTHON, Tool::NODE, Tool::JDK, Tool::MAVEN], *yes)
        }
        Task::Interop(InteropArgs { yes, .. })
        | Task::Compat(CompatArgs { yes, .. })
        | Task::Install(Consent { yes })
        | Task::Picture(Consent { yes }) => interactive::servers_and_languages(*yes).map(drop),
        Task::Alerts(Consent { yes }) => interactive::servers_and_prometheus(*yes),
        Task::Failover(arguments) => everything(arguments.yes),
        Task::Book | Task::Semver | Task::Dashboard { schema: true } => interactive::downloads(false),
        Task::Ci => everything(true),
        Task::Test(arguments) => tests(arguments),
        _ => Ok(()),
    }
}

fn tests(arguments: &TestArgs) -> Result<()> {
    let needs_all_tools = arguments.all || arguments.extended || arguments.weekly;
    if arguments.list {
        Ok(())
    } else if needs_all_tools && arguments.filters.is_empty() {
        everything(arguments.yes)
    } else if needs_all_tools || !arguments.cargo.is_empty() {
        interactive::servers_and_languages(arguments.yes).map(drop)
    } else {
        interactive::servers(arguments.yes).map(drop)
    }
}

/// Also installs the current servers and the next RabbitMQ, so that a failure to obtain one is reported now.
fn everything(yes: bool) -> Result<()> {
    interactive::servers_and_languages(yes)?;
    let current: Versions = "current".parse()?;
    current.postgres_bin()?;
    current.rabbitmq_bin()?;
    provision::versions::rabbitmq(provision::versions::NEXT_RABBITMQ).map(drop)
}
