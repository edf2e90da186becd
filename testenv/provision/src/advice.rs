//! Tells the user how to install the servers with the machine's package manager.

use crate::binaries;

/// Each package manager, and its command that installs both servers.
const COMMANDS: [(&str, &str); 3] = [
    ("brew", "brew install postgresql@18 rabbitmq"),
    ("dnf", "sudo dnf install postgresql-server postgresql-contrib rabbitmq-server"),
    ("apt-get", "sudo apt-get install postgresql rabbitmq-server"),
];

/// An instruction that completes a sentence, such as "run `brew install …`".
pub(crate) fn install_servers() -> String {
    match COMMANDS.into_iter().find(|(manager, _)| binaries::on_path(manager)) {
        Some((_, command)) => format!("run `{command}`"),
        None => "install both servers and put their programs on PATH".to_owned(),
    }
}
