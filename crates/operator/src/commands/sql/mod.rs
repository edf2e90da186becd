//! `postrider sql`: prints the SQL files that are embedded in the binary.

use postrider_postgres::SQL_FILES;
use postrider_terminal::print;

/// Prints one file, or the names of all files. The argument parser has already validated `wanted`.
pub(crate) fn sql(wanted: Option<&str>) -> anyhow::Result<()> {
    for &(name, content) in SQL_FILES {
        match wanted {
            None => print(&format!("{name}\n"))?,
            Some(wanted) if wanted == name => print(content)?,
            Some(_) => {}
        }
    }
    Ok(())
}

pub(crate) fn sql_file_names() -> clap::builder::PossibleValuesParser {
    postrider_postgres::SQL_FILES.iter().map(|(name, _)| *name).into()
}
