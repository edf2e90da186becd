//! The timeline history, which says where each promotion branched off from the previous timeline.

use postrider_relay::Lsn;
use tokio::time::timeout;

use crate::connect::admin::Admin;
use crate::connect::replication::ReplicationConnection;
use crate::connect::sqlstate;
use crate::connect::wire::WireError;
use crate::error::Error;
use crate::sql::target::RelayTarget;

/// A timeline and its ancestors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineHistory {
    current: u32,
    /// Each ancestor with its switch point, oldest first.
    ancestors: Vec<(u32, Lsn)>,
}

impl TimelineHistory {
    /// Parses a history file. Each line has a timeline, its switch point and a comment.
    pub(super) fn parse(current: u32, file: &str) -> Self {
        let entry = |line: &str| {
            let mut fields = line.split_whitespace();
            Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
        };
        Self { current, ancestors: file.lines().filter_map(entry).collect() }
    }

    /// The timeline on which the WAL record at `lsn` was written.
    pub fn timeline_at(&self, lsn: Lsn) -> u32 {
        let index = self.ancestors.partition_point(|(_, switch_point)| *switch_point <= lsn);
        self.ancestors.get(index).map_or(self.current, |(timeline, _)| *timeline)
    }

    /// Where the server left `timeline`, or `None` if that is not an ancestor.
    pub(super) fn switch_point(&self, timeline: u32) -> Option<Lsn> {
        self.ancestors.iter().find(|(ancestor, _)| *ancestor == timeline).map(|(_, lsn)| *lsn)
    }
}

/// Reads the history of the server's timeline. This needs only the privilege to replicate.
pub async fn timeline_history(admin: &Admin, _target: &RelayTarget) -> Result<TimelineHistory, Error> {
    const WHAT: &str = "read the timeline history";
    let current = admin.0.primary.as_ref().map_or(1, |primary| primary.timeline.cast_unsigned());
    if current == 1 {
        return Ok(TimelineHistory::parse(current, ""));
    }
    let limit = admin.0.server.connect_timeout;
    let read = async {
        let mut connection = ReplicationConnection::open(admin).await?;
        let rows = match connection.query(&format!("TIMELINE_HISTORY {current}")).await {
            // The file can be missing after a restore. An empty history proves nothing, which is safe.
            Err(WireError::Server { code, message }) if !code.starts_with("57P0") => {
                tracing::warn!("failed to {WHAT}: {message} (SQLSTATE {code})");
                Vec::new()
            }
            rows => rows?,
        };
        let file: Option<&[u8]> = rows.first().and_then(|row| row.get(1)?.as_deref());
        Ok(TimelineHistory::parse(current, &String::from_utf8_lossy(file.unwrap_or_default())))
    };
    let result = timeout(limit, read).await.map_err(|_| Error::outage(WHAT, "no answer in time"))?;
    result.map_err(|error: WireError| sqlstate::replication(WHAT, &error, &admin.0.server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_at_the_switch_point_belongs_to_the_next_timeline() {
        let history =
            TimelineHistory::parse(4, "1\t0/100\tno recovery target specified\n\n# note\n3\t0/200\tx\n");
        let timelines = [0xFF, 0x100, 0x1FF, 0x200].map(|lsn| history.timeline_at(Lsn(lsn)));
        assert_eq!(timelines, [1, 3, 3, 4]);
        assert_eq!([1, 2, 4].map(|timeline| history.switch_point(timeline)), [Some(Lsn(0x100)), None, None]);
    }
}
