//! Lowers the CPU time that servers need in a test run, at the price of memory.
//!
//! The test runner turns this on. Benchmarks do not, because their servers must behave like those in production.

use std::path::PathBuf;

use nix::sys::statvfs::statvfs;

use crate::install::temporary;

/// The environment variable that turns the savings on, with the value `1`.
pub const VARIABLE: &str = "TESTENV_ECONOMY";

/// A file system in memory. Tests kill processes but never the machine, so it is as durable as a disk for them.
const MEMORY_FOLDER: &str = "/dev/shm";
/// The free space and free memory that a new server needs there. The largest shared server grows to about half of this.
const ROOM_BYTES: u64 = 8 << 30;

/// Most test sessions are short, and spend a quarter of their time on page faults. These settings make glibc grow the
/// heap in large steps, back it with transparent huge pages, and keep it.
const MALLOC_SETTINGS: &str = "glibc.malloc.hugetlb=1:glibc.malloc.top_pad=16777216:\
                               glibc.malloc.mmap_threshold=33554432:glibc.malloc.trim_threshold=67108864";

fn is_on() -> bool {
    std::env::var_os(VARIABLE).is_some_and(|value| value == "1") && available_memory() >= Some(ROOM_BYTES)
}

/// The directory in which a new server gets its own directory.
pub(crate) fn parent_folder() -> PathBuf {
    let has_room = statvfs(MEMORY_FOLDER).is_ok_and(|space| {
        u128::from(space.blocks_available()) * u128::from(space.fragment_size()) >= ROOM_BYTES.into()
    });
    if is_on() && has_room { MEMORY_FOLDER.into() } else { temporary::folder() }
}

/// An environment variable for the PostgreSQL server.
pub(crate) fn postgres_variable() -> Option<(&'static str, &'static str)> {
    is_on().then_some(("GLIBC_TUNABLES", MALLOC_SETTINGS))
}

/// The number of bytes that Linux can provide without swapping.
fn available_memory() -> Option<u64> {
    let report = std::fs::read_to_string("/proc/meminfo").ok()?;
    let amount = report.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    Some(amount.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}
