//! The clock log: one row in [`Space::TimeReading`] for each batch that has notes. A note is an update to a region's clock.
//!
//! Logging a batch's clock updates takes one insert instead of one per region. The replica periodically checkpoints complete
//! clocks and deletes the log rows that they cover. At startup it loads the clocks and replays the remaining log.
//!
//! ```text
//! 'L'                    → u64 be: the number of the oldest batch in the log
//! 'L' ++ batch (u64 be)  → the batch's clock updates, concatenated in submission order
//! ```
//!
//! Only batches with clock updates are numbered, so the log's keys are consecutive and truncating it needs no scan. The row that
//! stores the oldest number preserves the numbering when the log is empty.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{Change, Space, Store, StoreError};

const PREFIX: u8 = b'L';
/// The exclusive upper bound of the log's keys.
const END: [u8; 1] = [PREFIX + 1];

/// Calls `each` with the number and clock updates of every batch in the log, oldest first.
pub fn replay_notes(store: &dyn Store, mut each: impl FnMut(u64, Bytes)) -> Result<(), StoreError> {
    store.visit(Space::Clocks, &[PREFIX, 0], &END, &mut |key, notes| {
        if let Some(batch) = batch_of(key) {
            each(batch, Bytes::copy_from_slice(notes));
        }
        ControlFlow::Continue(())
    })
}

/// Returns the numbers of the oldest batch in the log and of the next batch to be written.
pub(super) fn batch_number_range(store: &dyn Store) -> Result<(u64, u64), StoreError> {
    let first = match store.get(Space::Clocks, &[PREFIX])? {
        Some(raw) => decode_u64(&raw).ok_or_else(|| {
            StoreError::Damaged("the start position of the metadata log is invalid".into())
        })?,
        None => 0,
    };
    let mut next = first;
    store.visit(Space::Clocks, &key_of(first), &END, &mut |key, _| {
        next = batch_of(key).map_or(next, |batch| batch.saturating_add(1));
        ControlFlow::Continue(())
    })?;
    Ok((first, next))
}

/// Builds the log row for a batch's clock updates.
pub(super) fn clock_log_row(batch: u64, notes: Bytes) -> Change {
    Change::put(Space::Clocks, key_of(batch).to_vec(), notes)
}

/// Returns the changes that delete batches `[first, until)` from the log.
pub(super) fn drop_rows(first: u64, until: u64) -> impl Iterator<Item = Change> {
    let beginning = Change::put(Space::Clocks, vec![PREFIX], until.to_be_bytes().to_vec());
    let rows = (first..until).map(|batch| Change::remove(Space::Clocks, key_of(batch).to_vec()));
    rows.chain(std::iter::once(beginning))
}

fn key_of(batch: u64) -> [u8; 9] {
    let mut key = [PREFIX; 9];
    key[1..].copy_from_slice(&batch.to_be_bytes());
    key
}

fn batch_of(key: &[u8]) -> Option<u64> {
    decode_u64(key.strip_prefix(&[PREFIX])?)
}

fn decode_u64(raw: &[u8]) -> Option<u64> {
    raw.try_into().ok().map(u64::from_be_bytes)
}
