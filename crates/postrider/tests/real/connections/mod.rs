//! Authentication, TLS, session settings and unreachable servers.

mod inbox_pooler;
mod keepalive;
mod libpq;
mod logins;
mod outages;
mod pooler;
mod session_settings;
mod standby;
mod tls;
mod waiting;
