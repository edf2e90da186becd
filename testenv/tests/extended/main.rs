//! Tests of the test infrastructure on real servers. The binary's name puts them in the second tier.

mod cluster;
mod link;
mod oracle;
mod servers;
