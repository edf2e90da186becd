//! Chooses the objects of the files in `sql/` that a database should have, and the owner of the new ones.

use super::catalog::Catalog;
use super::object::{Kind, Object, PUBLIC};
use super::script;
use crate::preflight::source_kind::Source;
use crate::sql::quote::comma_list;
use crate::sql::schema::{INBOX_SCRIPTS, PARTITIONED_SQL, POLLING_SQL, RELAY_SCRIPTS, ROLES_SQL, owned_like};
use crate::sql::target::{RelayTarget, TableName};

/// The relations of `polling.sql` on which `roles.sql` grants privileges.
const POLLING_RELATIONS: [&str; 3] = ["poller", "captured", "captured_seq_seq"];

/// The default outbox, and the functions that write to it.
const OUTBOX_OBJECTS: [&str; 3] = ["outbox", "emit", "schedule"];

/// A set of objects that is installed in one transaction.
#[derive(Clone, Copy)]
pub(super) enum Component<'a> {
    /// The relay's tables and functions, and the grants of roles that are already set up in this database.
    Relay(&'a RelayTarget, Source),
    /// The roles of `roles.sql` with their grants.
    Roles(&'a RelayTarget, Source),
    Inbox,
}

impl Component<'_> {
    /// The component's objects, in the order of the files.
    pub(super) fn objects(self, catalog: &Catalog) -> Vec<Object> {
        match self {
            Self::Relay(target, source) => {
                let mut objects = relay_objects(catalog, target, source);
                objects.retain(|object| match &object.kind {
                    Kind::Role(_) => false,
                    // Roles belong to the whole cluster. Their existence must not give them access to this database.
                    Kind::Grant(role) => role == PUBLIC || catalog.has_usage(role),
                    _ => true,
                });
                objects
            }
            Self::Roles(target, source) => {
                let mut objects = relay_objects(catalog, target, source);
                objects.retain(|object| matches!(object.kind, Kind::Role(_) | Kind::Grant(_)));
                objects
            }
            Self::Inbox => INBOX_SCRIPTS.iter().flat_map(|script| owned_objects(catalog, script)).collect(),
        }
    }
}

/// The objects of all files that apply to a relay, including the roles.
fn relay_objects(catalog: &Catalog, target: &RelayTarget, source: Source) -> Vec<Object> {
    let mut objects: Vec<_> =
        RELAY_SCRIPTS.iter().flat_map(|script| owned_objects(catalog, script)).collect();

    // Only the user creates a partitioned outbox. `init` then keeps its functions up to date.
    if catalog.exists("drop_outbox_partition") {
        let partitioned = owned_objects(catalog, PARTITIONED_SQL).into_iter();
        objects.extend(partitioned.filter(|object| matches!(object.kind, Kind::Function | Kind::Comment)));
    }

    // Once polling is installed, it is upgraded with the rest, because another relay of this database may use it.
    if source == Source::Polling || catalog.exists("poller") {
        objects.extend(owned_objects(catalog, POLLING_SQL));
        // A polling relay does not need REPLICATION, which many administrators may not give.
        objects.extend(catalog.objects_of(&ROLES_SQL.replace("login replication", "login")));
    } else {
        let roles = catalog.objects_of(ROLES_SQL).into_iter();
        objects.extend(roles.filter(|object| !POLLING_RELATIONS.contains(&&*object.name)));
    }

    // Events in an outbox that the relay does not read would never be sent.
    if !target.tables().contains(&TableName::default_outbox()) {
        objects.retain(|object| !OUTBOX_OBJECTS.contains(&&*object.name));
    }
    objects
}

/// The objects of a script. As in the script's frame, a new one goes to the owner of the existing functions. Those may
/// run as their owner and must be able to use it, and no new function may run as a more powerful role.
fn owned_objects(catalog: &Catalog, script: &str) -> Vec<Object> {
    let owner_of = |function: &str| catalog.functions(function).map(|function| &function.owner).min();
    let mut objects = catalog.objects_of(script);
    let Some(existing_owner) = owned_like(script).find_map(owner_of) else { return objects };
    for object in &mut objects {
        if let Some(new) = name_if_new(catalog, object) {
            // A function that gets another parameter keeps its owner.
            let owner = owner_of(&object.name).unwrap_or(existing_owner);
            object.append(&format!("alter {new} owner to {owner}"));
            object.new_owner = Some(owner.clone());
        }
    }
    objects
}

/// The kind and the name of a table or function that does not exist yet, as `alter` takes them.
fn name_if_new(catalog: &Catalog, object: &Object) -> Option<String> {
    let name = &object.name;
    match object.kind {
        Kind::Table { .. } if !catalog.exists(name) => Some(format!("table postrider.{name}")),
        Kind::Function => {
            let parameters = script::parameters(object)?;
            let exists = catalog.functions(name).any(|function| function.arguments == parameters.len());
            (!exists).then(|| format!("function postrider.{name}({})", comma_list(&parameters)))
        }
        _ => None,
    }
}
