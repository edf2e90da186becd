//! `postrider init` and `postrider slot`: creates and manages the database objects.

mod apply;
pub(crate) mod init;
pub(crate) mod other_tools;
pub(crate) mod plan;
mod polling;
pub(crate) mod recover;
pub(crate) mod roles;
mod script;
pub(crate) mod slot;
mod switch;

pub use init::{inbox_plan, init_inbox, init_plan, init_roles, init_with_backfill, roles_plan_for};
pub(crate) use init::{init, roles_plan};
pub use other_tools::{owner_backup_problem, published_tables};
pub(crate) use plan::changed_objects;
pub use polling::{init_polling, polling_plan};
pub use recover::{dismiss_gaps, record_moved_slot, repair, slot_forget};
pub use roles::check_role_creation;
pub use slot::{slot_advance, slot_create, slot_drop, slot_list};
pub use switch::{switch_to_polling, switch_to_wal};
