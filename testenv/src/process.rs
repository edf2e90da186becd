//! Child processes and their resources: users, temporary directories and ports.

pub(crate) mod account;
pub(crate) mod children;
mod daemon;
pub(crate) mod guard;
pub(crate) mod log;
pub(crate) mod port;
pub(crate) mod seed;
pub(crate) mod work_dir;
pub mod worker;

pub use account::Account;
pub use daemon::Daemon;
pub use port::Port;
pub use provision::run;
pub use work_dir::WorkDir;
