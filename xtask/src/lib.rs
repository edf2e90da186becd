//! The code that the programs of `cargo xtask` share. They run the relay as a program and do not link its crates.
//!
//! | Package | Commands |
//! | --- | --- |
//! | `xtask` | Parses every command line, provides the servers, and runs the commands that only start another tool, such as `slot` |
//! | `xtask-demo` | `demo` |
//! | `xtask-tidy` | `tidy` |
//! | `xtask-tasks` | The test runner, the scenarios, the benchmarks and the packaging |

pub mod cli;
pub mod digits;
pub mod workspace;
