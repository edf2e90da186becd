//! The configurations and steps of the model test, and the text format of a sequence.
//!
//! ```text
//! # A comment.
//! setup polling partitioned scope-key spilling
//! unbind first placed
//! emit 1 order/a placed
//! discard first id 1
//! ```

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, bail};

use crate::source::Source;

/// Declares an enum whose values are written as single words.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum $name {
            $($(#[$variant_doc])* $variant,)+
        }

        impl $name {
            pub(super) const ALL: &[Self] = &[$(Self::$variant),+];

            pub(super) fn word(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.word())
            }
        }
    };
}

words! {
    /// The outbox table.
    Table {
        Standard = "standard",
        Partitioned = "partitioned",
        /// A table of the application, with other column names and text ids.
        Own = "own-table",
    }
}

words! {
    /// The settings `quarantine.scope` and `quarantine.unrouted`.
    Scope {
        Key = "scope-key",
        Event = "scope-event",
        Halt = "scope-halt",
        Accept = "accept-unrouted",
        Drop = "drop-unrouted",
    }
}

words! {
    /// An optional part of the configuration.
    Feature {
        /// `outbox.ordered = false`.
        Unordered = "unordered",
        /// The buffer holds one event, so every rejected event is spilled.
        Spilling = "spilling",
        /// A second relay, with its own slot and exchange, reads the same table.
        TwoRelays = "two-relays",
        /// `outbox.only` is set. This needs [`Table::Own`].
        Filter = "filter",
        /// The row with the label 0 is older than the relays. This needs a table that exists before `init`.
        OldRow = "old-row",
        /// `quarantine.auto_retry` is on, as it is by default.
        AutoRetry = "auto-retry",
        /// Whenever a relay runs, a standby relay runs beside it.
        Standby = "standby",
        /// `message.reply_to` and `message.content_encoding` are set.
        Properties = "properties",
        /// The first relay sets a timestamp. This and the following features need [`Table::Own`].
        MarkTime = "mark-time",
        MarkFlag = "mark-flag",
        /// It sets a status. The row of [`Feature::OldRow`] then has the status `failed`, and a backfill leaves it out.
        MarkStatus = "mark-status",
        MarkByDeleting = "mark-by-deleting",
        /// Marking is off until the step `start-marking`.
        LateMarks = "late-marks",
        /// The event time is a `timestamp` instead of a `timestamptz`.
        ZonelessTime = "zoneless-time",
        EpochTime = "epoch-time",
        NoTime = "no-time",
        /// The primary key has a tenant besides the id.
        CompositeKey = "composite-key",
        /// The primary key is a number that is not the id.
        SerialKey = "serial-key",
        NoKey = "no-key",
    }
}

impl Feature {
    pub(super) const MARKS: &[Self] =
        &[Self::MarkTime, Self::MarkFlag, Self::MarkStatus, Self::MarkByDeleting];
    pub(super) const TIMES: &[Self] = &[Self::ZonelessTime, Self::EpochTime, Self::NoTime];
    pub(super) const KEYS: &[Self] = &[Self::CompositeKey, Self::SerialKey, Self::NoKey];
    /// A setup has at most one feature of each of these groups.
    pub(super) const ALTERNATIVES: [&[Self]; 3] = [Self::MARKS, Self::TIMES, Self::KEYS];
}

words! {
    /// A relay. The word is also the name of its slot.
    RelayName {
        First = "first",
        Second = "second",
    }
}

words! {
    /// An event type. Each relay has one queue for it.
    Route {
        Placed = "placed",
        Paid = "paid",
    }
}

words! {
    /// An aggregate.
    Aggregate {
        A = "order/a",
        B = "order/b",
    }
}

words! {
    /// How the application writes an event.
    Shape {
        Plain = "emit",
        /// With a header that cannot be sent, until an `update` removes it.
        Malformed = "emit-malformed",
        /// Excluded by `outbox.only`, until an `update` changes the column.
        Filtered = "emit-filtered",
        /// [`MANY`] events in one transaction.
        Many = "emit-many",
        /// With a due time, which the next `fall-due` step reaches.
        Later = "emit-later",
        /// The same through `postrider.schedule`, which replaces the pending timer.
        Timer = "schedule",
    }
}

words! {
    /// What the application does with the rows of a label.
    RowAction {
        Cancel = "cancel",
        Update = "update",
        Delete = "delete",
        /// Replaces the payload, as `on conflict do update` does. This needs a mark.
        Overwrite = "overwrite",
        /// Changes the status from `new` to `done` before the relay has written `sent`.
        MoveOn = "move-on",
    }
}

words! {
    /// A step that concerns the whole database.
    DatabaseAction {
        /// The due time of all events that have been scheduled so far passes.
        FallDue = "fall-due",
        Vacuum = "vacuum-full",
        /// A change of a column's type, which rewrites the table.
        Alter = "alter-column",
        /// A migration makes a new column the primary key, and renames that of [`Feature::SerialKey`]. It also moves a
        /// mapped column to the end of the table. This needs a mark.
        ReplaceKey = "replace-key",
        Prune = "prune",
        Crash = "crash-postgres",
        /// A dump is restored into another cluster, followed by the steps in the manual.
        Restore = "restore",
        /// `init --source` with the other source, while the relays run.
        Switch = "switch-source",
        /// Deploys a second outbox table as the Helm chart does: a migration, `init` beside the relays, and a handover.
        AddTable = "add-table",
        /// The same for a new name of that table.
        RenameTable = "rename-table",
        /// The same for a configuration without that table, which is then dropped.
        RemoveTable = "remove-table",
        /// Restarts the relays without `outbox.only`, or with it again.
        ToggleFilter = "toggle-filter",
        /// Restarts the relays with the settings that [`Feature::LateMarks`] has left out.
        StartMarking = "start-marking",
        /// Both of these in one deployment.
        ToggleFilterAndMark = "toggle-filter-and-mark",
    }
}

words! {
    /// A change to the queue of a route.
    QueueAction {
        Bind = "bind",
        Unbind = "unbind",
        Fill = "fill",
        Drain = "drain",
    }
}

words! {
    /// A step that concerns one relay.
    RelayAction {
        Kill = "kill",
        Stop = "stop",
        Start = "start",
        /// Kills the active relay beside a standby, which is started first unless the setup has one.
        Takeover = "takeover",
        /// Kills the relay and drops its slot, or disables its polling trigger.
        LoseSlot = "lose-slot",
        /// `recover`. This and the next four actions also start the relay.
        Recover = "recover",
        /// `run` with `recover.auto`.
        AutoRecover = "auto-recover",
        /// `slot forget` and `init --existing publish`.
        Forget = "forget",
        /// `slot create` and `recover --dismiss`.
        Dismiss = "dismiss",
        /// `slot advance --to end`.
        Advance = "advance",
        CancelReplays = "replay-cancel",
    }
}

words! {
    /// A subcommand of `quarantine` or `scheduled`.
    Request {
        Retry = "retry",
        Remap = "retry-remap",
        Park = "park",
        Discard = "discard",
        Send = "scheduled-send",
        Cancel = "scheduled-cancel",
    }
}

words! {
    /// A command that stops events, and runs during an [`Activity`] and a stream of unrelated events.
    Decision {
        Discard = "discard-during",
        Cancel = "scheduled-cancel-during",
        Erase = "erase-during",
    }
}

words! {
    /// A way to run `replay`.
    Replay {
        Plain = "replay",
        /// With `--queue`, to the queue of [`Route::Placed`].
        ToQueue = "replay-to-queue",
        /// With `--exchange`, to an exchange whose queue accepts everything.
        ToExchange = "replay-to-exchange",
        /// One event at a time, while all outbox rows are updated.
        DuringUpdate = "replay-during-update",
        /// One event at a time, during `vacuum full`.
        DuringVacuum = "replay-during-vacuum",
    }
}

words! {
    /// Why an event is stored.
    Reason {
        Unrouted = "unrouted",
        BadHeader = "bad_header",
        Follower = "follower",
        Scheduled = "scheduled",
    }
}

/// The number of events of [`Shape::Many`]. It exceeds half of the 512 rows that a retry loads at a time.
pub(super) const MANY: usize = 300;

/// The number of events of [`Activity::Emit`].
pub(super) const BURST: usize = 4;

/// Names the events that one step has written. Labels do not change when shrinking removes other steps.
pub(super) type Label = u8;

/// The option with which a command selects events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selector {
    All,
    /// The first event of a label.
    Id(Label),
    Aggregate(Aggregate),
    Type(Route),
    Reason(Reason),
    /// The first listed copy of the first event of a label.
    Position(Label),
    /// The second listed copy, which a replay has made.
    SecondPosition(Label),
    /// A time limit that includes every event: `--older-than` or `--since`.
    AnyAge,
    /// A time limit that includes no event: `--older-than` or `--until`.
    Old,
}

/// What happens at the same time as a [`Decision`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// The application writes [`BURST`] events, each in its own transaction.
    Emit(Label, Aggregate, Route),
    Drain(Route),
    Bind(Route),
    FallDue,
    Takeover,
}

/// Something that the application, an operator or a failure does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Emit(Shape, Label, Aggregate, Route),
    Row(RowAction, Label),
    /// `postrider.cancel` with an aggregate and a timer's name.
    CancelTimer(Aggregate, Route),
    Database(DatabaseAction),
    Queue(QueueAction, RelayName, Route),
    Relay(RelayAction, RelayName),
    Request(Request, RelayName, Selector),
    Replay(Replay, RelayName, Selector),
    Erase(Selector),
    During(Decision, RelayName, Selector, Activity),
}

impl Step {
    /// All steps that refer only to `labels`, or that create the label `new`.
    pub(super) fn all(labels: &[Label], new: Label, relays: &[RelayName]) -> Vec<Self> {
        let mut steps: Vec<_> = DatabaseAction::ALL.iter().copied().map(Self::Database).collect();
        let mut activities = vec![Activity::FallDue, Activity::Takeover];
        activities
            .extend(Route::ALL.iter().flat_map(|&route| [Activity::Drain(route), Activity::Bind(route)]));
        for &aggregate in Aggregate::ALL {
            for &route in Route::ALL {
                activities.push(Activity::Emit(new, aggregate, route));
                steps.extend(Shape::ALL.iter().map(|&shape| Self::Emit(shape, new, aggregate, route)));
                steps.push(Self::CancelTimer(aggregate, route));
            }
        }
        for &label in labels {
            steps.extend(RowAction::ALL.iter().map(|&action| Self::Row(action, label)));
        }
        let mut named: Vec<_> = labels.iter().copied().map(Selector::Id).collect();
        named.extend(Aggregate::ALL.iter().copied().map(Selector::Aggregate));
        steps.extend(named.iter().copied().map(Self::Erase));
        for &decision in Decision::ALL {
            let all = (decision != Decision::Erase).then_some(Selector::All);
            for selector in named.iter().copied().chain(all) {
                for &relay in relays {
                    steps.extend(
                        activities.iter().map(|&activity| Self::During(decision, relay, selector, activity)),
                    );
                }
            }
        }
        named.extend([Selector::All, Selector::AnyAge, Selector::Old]);
        named.extend(Route::ALL.iter().copied().map(Selector::Type));
        let (of_rows, mut of_stored) = (named.clone(), named);
        of_stored.extend(Reason::ALL.iter().copied().map(Selector::Reason));
        of_stored.extend(
            labels.iter().flat_map(|&label| [Selector::Position(label), Selector::SecondPosition(label)]),
        );
        for &relay in relays {
            steps.extend(RelayAction::ALL.iter().map(|&action| Self::Relay(action, relay)));
            for &action in QueueAction::ALL {
                steps.extend(Route::ALL.iter().map(|&route| Self::Queue(action, relay, route)));
            }
            for &request in Request::ALL {
                steps.extend(of_stored.iter().map(|&selector| Self::Request(request, relay, selector)));
            }
            for &replay in Replay::ALL {
                steps.extend(of_rows.iter().map(|&selector| Self::Replay(replay, relay, selector)));
            }
        }
        steps
    }

    /// The first word of the step.
    pub(super) fn kind(self) -> &'static str {
        match self {
            Self::Emit(shape, ..) => shape.word(),
            Self::Row(action, _) => action.word(),
            Self::CancelTimer(..) => "cancel-timer",
            Self::Database(action) => action.word(),
            Self::Queue(action, ..) => action.word(),
            Self::Relay(action, _) => action.word(),
            Self::Request(request, ..) => request.word(),
            Self::Replay(replay, ..) => replay.word(),
            Self::Erase(_) => "erase",
            Self::During(decision, ..) => decision.word(),
        }
    }

    /// Whether the due time of the scheduled events passes in this step.
    pub(super) fn reaches_due_time(self) -> bool {
        matches!(self, Self::Database(DatabaseAction::FallDue) | Self::During(.., Activity::FallDue))
    }
}

/// The configuration in which a sequence runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Setup {
    pub(super) source: Source,
    pub(super) table: Table,
    pub(super) scope: Scope,
    pub(super) features: Vec<Feature>,
}

impl Default for Setup {
    fn default() -> Self {
        Self { source: Source::Wal, table: Table::Standard, scope: Scope::Key, features: Vec::new() }
    }
}

impl Setup {
    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(super) fn relays(&self) -> &'static [RelayName] {
        &RelayName::ALL[..=usize::from(self.has(Feature::TwoRelays))]
    }

    /// How the first relay marks rows, if it does.
    pub(super) fn mark(&self) -> Option<Feature> {
        self.one_of(Feature::MARKS)
    }

    pub(super) fn one_of(&self, group: &[Feature]) -> Option<Feature> {
        group.iter().copied().find(|&feature| self.has(feature))
    }

    pub(super) fn gives_up_unrouted(&self) -> bool {
        matches!(self.scope, Scope::Accept | Scope::Drop)
    }

    /// Whether the feature can be combined with the rest of this setup.
    pub(super) fn allows(&self, feature: Feature) -> bool {
        match feature {
            Feature::Filter
            | Feature::MarkTime
            | Feature::MarkFlag
            | Feature::MarkStatus
            | Feature::MarkByDeleting
            | Feature::ZonelessTime
            | Feature::EpochTime
            | Feature::NoTime
            | Feature::CompositeKey
            | Feature::SerialKey => self.table == Table::Own,
            Feature::LateMarks => self.mark().is_some(),
            // Without a key, the manual requires that a filtered column does not change.
            Feature::NoKey => self.table == Table::Own && !self.has(Feature::Filter),
            Feature::OldRow => self.table != Table::Standard,
            Feature::Spilling => self.scope != Scope::Halt,
            // Under the other scopes, a route that fails quarantines nothing.
            Feature::AutoRetry => matches!(self.scope, Scope::Key | Scope::Event),
            Feature::Unordered | Feature::TwoRelays | Feature::Standby | Feature::Properties => true,
        }
    }
}

/// A configuration and the steps that run in it. `Display` and `FromStr` use the same text format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sequence {
    pub(super) setup: Setup,
    pub(super) steps: Vec<Step>,
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => write!(f, "all"),
            Self::Id(label) => write!(f, "id {label}"),
            Self::Aggregate(aggregate) => write!(f, "aggregate {aggregate}"),
            Self::Type(route) => write!(f, "type {route}"),
            Self::Reason(reason) => write!(f, "reason {reason}"),
            Self::Position(label) => write!(f, "position {label}"),
            Self::SecondPosition(label) => write!(f, "second-position {label}"),
            Self::AnyAge => write!(f, "any-age"),
            Self::Old => write!(f, "old"),
        }
    }
}

impl fmt::Display for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Emit(label, aggregate, route) => write!(f, "emit {label} {aggregate} {route}"),
            Self::Drain(route) => write!(f, "drain {route}"),
            Self::Bind(route) => write!(f, "bind {route}"),
            Self::FallDue => write!(f, "fall-due"),
            Self::Takeover => write!(f, "takeover"),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())?;
        match self {
            Self::Emit(_, label, aggregate, route) => write!(f, " {label} {aggregate} {route}"),
            Self::Row(_, label) => write!(f, " {label}"),
            Self::CancelTimer(aggregate, route) => write!(f, " {aggregate} {route}"),
            Self::Database(_) => Ok(()),
            Self::Queue(_, relay, route) => write!(f, " {relay} {route}"),
            Self::Relay(_, relay) => write!(f, " {relay}"),
            Self::Request(_, relay, selector) | Self::Replay(_, relay, selector) => {
                write!(f, " {relay} {selector}")
            }
            Self::Erase(selector) => write!(f, " {selector}"),
            Self::During(_, relay, selector, activity) => write!(f, " {relay} {selector} {activity}"),
        }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "setup {} {} {}", self.source, self.table, self.scope)?;
        self.features.iter().try_for_each(|feature| write!(f, " {feature}"))
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.setup)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

impl FromStr for Sequence {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let words: Vec<_> = lines.next().unwrap_or_default().split(' ').collect();
        let ["setup", source, table, scope, features @ ..] = &words[..] else {
            bail!("read the sequence: it must start with `setup SOURCE TABLE SCOPE`");
        };
        let setup = Setup {
            source: source.parse()?,
            table: written_as(table, Table::ALL)?,
            scope: written_as(scope, Scope::ALL)?,
            features: features.iter().map(|word| written_as(word, Feature::ALL)).collect::<Result<_>>()?,
        };
        let step = |line: &str| {
            let labels: Vec<_> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
            written_as(line, &Step::all(&labels, labels.last().copied().unwrap_or_default(), RelayName::ALL))
        };
        Ok(Self { setup, steps: lines.map(step).collect::<Result<_>>()? })
    }
}

/// Returns the value that is displayed as `text`.
fn written_as<T: Copy + fmt::Display>(text: &str, values: &[T]) -> Result<T> {
    let found = values.iter().find(|value| value.to_string() == text);
    found.copied().with_context(|| format!("read the sequence: {text:?} is unknown"))
}
