//! The files in `dist/`, the systemd integration, shell completions and manual pages.

mod completions;
mod containers;
mod debian;
#[cfg(target_os = "linux")]
mod systemd_notify;
