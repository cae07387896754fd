//! The unread rows of aggregations `WITHCURSOR`. They stay on the node that ran the aggregation.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use redynamo_commands::core::call::{int_as, keyword};
use redynamo_commands::{Answer, Call};
use redynamo_resp::Reply;
use redynamo_search::refusals::{OptionValues, over_limit, unknown_argument};
use redynamo_search::{CursorOptions, ResultRow, aggregate_reply};

const MAX_CURSORS: usize = 128;

struct OpenCursor {
    /// The encoded definition, on which the reader's rights were checked.
    index: Bytes,
    rows: std::vec::IntoIter<ResultRow>,
    options: CursorOptions,
    used: Instant,
}

#[derive(Default)]
pub(super) struct AggregateCursors(Mutex<BTreeMap<i64, OpenCursor>>);

impl AggregateCursors {
    /// Replies with the first rows.
    pub(super) fn open(
        &self,
        random: u64,
        index: Bytes,
        rows: Vec<ResultRow>,
        options: CursorOptions,
    ) -> Answer {
        if self.0.lock().len() >= MAX_CURSORS {
            return Err(over_limit("The number of cursors", MAX_CURSORS));
        }
        // JavaScript has no exact integers above 53 bits.
        let id = (random >> 12).cast_signed() + 1;
        Ok(self.next_page(
            id,
            OpenCursor {
                index,
                rows: rows.into_iter(),
                options,
                used: Instant::now(),
            },
        ))
    }

    fn next_page(&self, id: i64, mut cursor: OpenCursor) -> Reply {
        let page = Vec::from_iter(cursor.rows.by_ref().take(cursor.options.count));
        let has_more = page.len() == cursor.options.count;
        if has_more {
            self.0.lock().insert(
                id,
                OpenCursor {
                    used: Instant::now(),
                    ..cursor
                },
            );
        }
        Reply::array([
            aggregate_reply(page.len(), &page),
            Reply::Int(if has_more { id } else { 0 }),
        ])
    }

    /// `FT.CURSOR`.
    pub(super) fn run(&self, index: &Bytes, call: &Call) -> Answer {
        let reads = keyword(call.arg(1), &[("READ", true), ("DEL", false)])
            .ok_or_else(|| unknown_argument(call.arg(1)))?;
        let (id, mut rest) = (int_as(call.arg(3)).ok_or("Bad cursor ID")?, call.cursor(4));
        let count = rest
            .take("COUNT")
            .then(|| rest.count("COUNT"))
            .transpose()?;
        rest.finish()?;
        let is_of_index = self.0.lock().get(&id).is_some_and(|it| it.index == index);
        match is_of_index.then(|| self.0.lock().remove(&id)).flatten() {
            Some(mut cursor) if reads => {
                cursor.options.count = count.filter(|it| *it > 0).unwrap_or(cursor.options.count);
                Ok(self.next_page(id, cursor))
            }
            Some(_) => Ok(Reply::ok()),
            None if reads => Err(format!("Cursor not found, id: {id}").into()),
            None => Err("Cursor does not exist".into()),
        }
    }

    pub(super) fn close_idle(&self) {
        self.0
            .lock()
            .retain(|_, it| it.used.elapsed() < Duration::from_millis(it.options.idle_ms as u64));
    }
}
