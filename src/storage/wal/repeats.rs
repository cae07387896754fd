//! Finds the rows of a batch that the active segment already holds, so that they are logged once.
//!
//! A replica stores a step as an intent, which is a row of [`Space::Node`], and later writes the rows that lie within it. If a row's
//! key is a slice of such a value, and the row's value follows it there, the frame has only their offset. The address of the key
//! merely says where to look: the bytes are compared with those in the log.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::segment::{self, FRAME_HEADER_BYTES, Repeat};
use crate::{Change, Space};

/// The rows of an intent follow it within a round trip, so few are awaited at a time.
const MAX_SOURCES: usize = 32;

/// The latest values of [`Space::Node`] in one segment, newest first.
#[derive(Default)]
pub(super) struct RepeatFinder(VecDeque<Source>);

struct Source {
    /// Where the writer had the value.
    address: usize,
    /// The value in its frame, and its offset in the segment.
    logged: Bytes,
    offset: u32,
}

impl RepeatFinder {
    /// Returns the repeats among `changes`, in order.
    pub(super) fn find(&self, changes: &[Change]) -> Vec<Repeat> {
        let repeat = |(change, at): (&Change, usize)| {
            let value = change.value.as_ref()?;
            (self.0.iter()).find_map(|source| source.repeat(at, &change.key, value))
        };
        let changes = changes.iter().take_while(|_| !self.0.is_empty());
        changes.zip(0..).filter_map(repeat).collect()
    }

    /// Notes the values in a frame that was written at `offset`.
    pub(super) fn add_frame(
        &mut self,
        (frame, offset): (&Bytes, u64),
        changes: &[Change],
        repeats: &[Repeat],
    ) {
        let mut end = FRAME_HEADER_BYTES;
        for (change, repeat) in segment::with_repeats(changes, repeats) {
            end += segment::row_len(change, repeat);
            if let (Space::Node, Some(value), None) = (change.space, &change.value, repeat)
                && let Ok(end_offset) = u32::try_from(offset + end as u64)
            {
                self.0.truncate(MAX_SOURCES - 1);
                self.0.push_front(Source {
                    address: value.as_ptr().addr(),
                    logged: frame.slice(end - value.len()..end),
                    offset: end_offset - value.len() as u32,
                });
            }
        }
    }
}

impl Source {
    #[inline]
    fn repeat(&self, change: usize, key: &[u8], value: &[u8]) -> Option<Repeat> {
        let start = key.as_ptr().addr().checked_sub(self.address)?;
        let both = self.logged.get(start..)?.get(..key.len() + value.len())?;
        (both.split_at(key.len()) == (key, value)).then(|| Repeat {
            change,
            offset: self.offset + start as u32,
            bytes: self.logged.slice_ref(both),
        })
    }
}
