//! Crashes, shutdown, failover and resource limits of the relay process.

mod buffer_limits;
mod crash_loop;
mod memory;
mod sigkill;
mod sigterm;
mod spilling;
mod standby;
