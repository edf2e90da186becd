//! Authentication, TLS, session settings and unreachable servers.

mod logins;
mod outages;
mod pooler;
mod session_settings;
mod tls;
