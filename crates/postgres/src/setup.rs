//! `postrider init` and `postrider slot`: creates and manages the database objects.

mod apply;
mod catalog;
mod component;
pub mod copy;
pub mod guard;
pub(crate) mod init;
mod locks;
mod object;
pub mod own_poller;
mod owners;
pub(crate) mod plan;
mod polling;
pub(crate) mod recover;
mod script;
pub(crate) mod slot;
mod switch;

pub use apply::check_role_creation;
pub use init::{
    inbox_plan, init_inbox, init_plan, init_polling, init_roles, init_with_backfill, owner_backup_problem,
    published_tables, roles_plan_for,
};
pub use owners::mixed_owners;
pub use plan::changed_objects;
pub use polling::polling_plan;
pub use recover::{dismiss_gaps, record_early_rows, record_moved_slot, repair, repair_in_part};
pub use slot::{slot_advance, slot_create, slot_drop, slot_forget, slot_list};
pub use switch::{switch_to_polling, switch_to_wal};
