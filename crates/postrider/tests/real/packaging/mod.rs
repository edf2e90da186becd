//! The files in `dist/` whose tests need servers or tools.

mod helm;
