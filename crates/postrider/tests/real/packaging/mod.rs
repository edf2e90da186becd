//! The files in `dist/`, the systemd integration, shell completions and manual pages. These tests need no servers.

mod completions;
mod containers;
mod debian;
mod systemd_notify;
