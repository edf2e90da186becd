//! Decides when receipts are written, and which watermark may be acknowledged. It performs no I/O.

/// This many rows are written without waiting for a watermark, which one failing event can hold back for hours.
const WRITE_AT: usize = 5000;
/// Reading pauses while this many rows are waiting, which bounds their memory to about 30 MB.
const QUEUED_MAX: usize = 100_000;

/// Holds back each watermark `W` until the receipts of all earlier rows `R` are stored.
///
/// The caller passes both to [`Self::add`]. It stores the rows that [`Self::begin_write`] returns, reports the result to
/// [`Self::end_write`], and acknowledges what [`Self::take_watermark`] returns.
pub(in crate::run) struct Gate<R, W> {
    /// The rows without a stored receipt, oldest first.
    queued: Vec<R>,
    /// The latest watermark that is held back, unless the running write covers it.
    held: Option<W>,
    write: Option<Write<W>>,
    /// The latest watermark whose receipts are stored.
    released: Option<W>,
    /// The same, until the caller takes it.
    untaken: Option<W>,
}

struct Write<W> {
    /// How many of the queued rows it stores.
    rows: usize,
    /// The watermark that its success releases.
    watermark: Option<W>,
}

impl<R, W> Default for Gate<R, W> {
    fn default() -> Self {
        Self { queued: Vec::new(), held: None, write: None, released: None, untaken: None }
    }
}

impl<R, W: Copy> Gate<R, W> {
    /// Queues sent rows, and a watermark that covers no later row.
    pub(in crate::run) fn add(&mut self, rows: Vec<R>, watermark: Option<W>) {
        self.queued.extend(rows);
        self.held = watermark.or(self.held);
        self.release_if_empty();
    }

    /// Returns the rows to store, if a write is due and none is running.
    pub(super) fn begin_write(&mut self) -> Option<&[R]> {
        let is_due = self.held.is_some() || self.queued.len() >= WRITE_AT;
        if !is_due || self.write.is_some() {
            return None;
        }
        self.write = Some(Write { rows: self.queued.len(), watermark: self.held.take() });
        Some(&self.queued)
    }

    /// Ends the running write, if there is one. After a failure, the next write includes its rows.
    pub(super) fn end_write(&mut self, is_stored: bool) {
        let Some(Write { rows, watermark }) = self.write.take() else { return };
        if is_stored {
            self.queued.drain(..rows);
            self.release(watermark);
            self.release_if_empty();
        } else {
            self.held = self.held.or(watermark);
        }
    }

    /// Returns the latest watermark that may be acknowledged, once.
    pub(in crate::run) fn take_watermark(&mut self) -> Option<W> {
        self.untaken.take()
    }

    /// The latest watermark that may be acknowledged.
    pub(in crate::run) fn last_watermark(&self) -> Option<W> {
        self.released
    }

    /// Whether no watermark is held back.
    pub(in crate::run) fn is_idle(&self) -> bool {
        self.held.is_none() && self.write.as_ref().is_none_or(|write| write.watermark.is_none())
    }

    pub(in crate::run) fn has_room(&self) -> bool {
        self.queued.len() < QUEUED_MAX
    }

    /// The number of sent rows that have no receipt yet.
    pub(in crate::run) fn queued_rows(&self) -> u64 {
        self.queued.len() as u64
    }

    fn release_if_empty(&mut self) {
        let watermark = self.held.take_if(|_| self.queued.is_empty());
        self.release(watermark);
    }

    fn release(&mut self, watermark: Option<W>) {
        if watermark.is_some() {
            (self.released, self.untaken) = (watermark, watermark);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A row is its number, and a watermark is the number of rows that it covers.
    type Numbers = Gate<usize, usize>;

    #[test]
    fn a_watermark_without_rows_passes_at_once() {
        let mut gate = Numbers::default();
        gate.add(Vec::new(), Some(0));
        assert_eq!(gate.begin_write(), None);
        assert_eq!(
            [gate.take_watermark(), gate.take_watermark(), gate.last_watermark()],
            [Some(0), None, Some(0)]
        );
    }

    #[test]
    fn a_write_releases_its_watermark_although_more_rows_have_arrived() {
        let mut gate = Numbers::default();
        gate.add(vec![0], Some(1));
        assert_eq!(gate.begin_write(), Some(&[0][..]));
        gate.add(vec![1], Some(2));
        assert_eq!(gate.begin_write(), None);
        gate.end_write(true);
        assert_eq!(gate.take_watermark(), Some(1));
        assert_eq!(gate.begin_write(), Some(&[1][..]));
    }

    #[test]
    fn many_rows_are_written_without_a_watermark_and_too_many_pause_reading() {
        let mut gate = Numbers::default();
        gate.add(vec![0; WRITE_AT - 1], None);
        assert_eq!(gate.begin_write(), None);
        gate.add(vec![0], None);
        assert!(gate.begin_write().is_some());
        gate.add(vec![0; QUEUED_MAX - WRITE_AT], None);
        assert!(!gate.has_room());
        gate.end_write(true);
        assert!(gate.has_room());
        assert_eq!(gate.take_watermark(), None);
    }

    #[test]
    fn no_order_of_inputs_releases_a_watermark_early_or_loses_one() {
        const STEPS: u32 = 7;
        for sequence in 0..5_u32.pow(STEPS) {
            let mut gate = Numbers::default();
            let (mut sent, mut offered, mut acknowledged) = (0, None, None);
            let (mut writing, mut stored) = (Vec::new(), Vec::new());
            let inputs = (0..STEPS).map(|step| sequence / 5_u32.pow(step) % 5);
            // In the end, the database works.
            for input in inputs.chain([3, 2, 3]) {
                match input {
                    0 => {
                        gate.add(vec![sent], None);
                        sent += 1;
                    }
                    1 => {
                        offered = Some(sent);
                        gate.add(Vec::new(), offered);
                    }
                    2 => writing.extend_from_slice(gate.begin_write().unwrap_or_default()),
                    3 => {
                        stored.append(&mut writing);
                        gate.end_write(true);
                    }
                    _ => {
                        writing.clear();
                        gate.end_write(false);
                    }
                }
                if let Some(watermark) = gate.take_watermark() {
                    assert!((0..watermark).all(|row| stored.contains(&row)), "{sequence}");
                    assert!(acknowledged <= Some(watermark), "{sequence}");
                    acknowledged = Some(watermark);
                }
                assert!(!gate.is_idle() || acknowledged == offered, "{sequence}");
            }
            assert!(gate.is_idle(), "{sequence}");
        }
    }
}
