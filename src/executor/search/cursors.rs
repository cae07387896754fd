//! Aggregations `WITHCURSOR`, which stay on the node that opened them.
//!
//! If each row follows from one match, a cursor holds only the matching keys, and repeats the aggregation for the next of them when
//! their page is read. Grouping and sorting need all rows, so these are computed at once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Inquiry, Searcher};
use crate::Executor;
use redynamo_commands::core::call::{int_as, keyword};
use redynamo_peer::ShardTask;
use redynamo_replication::CommandResult;
use redynamo_resp::Reply;
use redynamo_search::refusals::{OptionValues, unknown_argument};
use redynamo_search::{
    Allowance, CursorOptions, IndexDefinition, ResultRow, SearchRequest, SearchResult,
    aggregate_reply, aggregate_rows, matching_keys, rows_of_keys,
};

pub(super) const MAX_PER_INDEX: usize = 128;
const MAX_KEYS_PER_QUERY: usize = 10_000;

struct OpenCursor {
    /// The definition on which the reader's rights were checked.
    index: Arc<IndexDefinition>,
    request: Arc<SearchRequest>,
    args: Vec<Bytes>,
    rows: VecDeque<ResultRow>,
    /// The matches whose rows follow `rows`.
    keys: VecDeque<Bytes>,
    options: CursorOptions,
    used: Instant,
}

impl OpenCursor {
    fn is_of(&self, index: &IndexDefinition) -> bool {
        self.index.encoded == index.encoded || index.extends(&self.index)
    }
}

#[derive(Default)]
pub(super) struct AggregateCursors(Mutex<BTreeMap<i64, OpenCursor>>);

impl AggregateCursors {
    /// Returns the number of all cursors, and of those of an index.
    pub(super) fn counts(&self, index: &IndexDefinition) -> (usize, usize) {
        let open = self.0.lock();
        (
            open.len(),
            open.values()
                .filter(|it| it.index.name == index.name)
                .count(),
        )
    }

    fn check_room(&self, index: &IndexDefinition) -> SearchResult<()> {
        if self.counts(index).1 >= MAX_PER_INDEX {
            return Err(format!("SEARCH_LIMIT_OVER INDEX_CURSOR_LIMIT of {MAX_PER_INDEX} has been reached for an index").into());
        }
        Ok(())
    }

    fn take(&self, id: i64, index: &IndexDefinition) -> Option<OpenCursor> {
        let mut open = self.0.lock();
        open.get(&id)?.is_of(index).then(|| open.remove(&id))?
    }

    fn put(&self, id: i64, cursor: OpenCursor) {
        self.0.lock().insert(
            id,
            OpenCursor {
                used: Instant::now(),
                ..cursor
            },
        );
    }

    pub(super) fn close_idle(&self) {
        self.0
            .lock()
            .retain(|_, it| it.used.elapsed() < Duration::from_millis(it.options.idle_ms as u64));
    }

    /// Closes the cursors whose index was found to be dropped by a reading that began at `read_at`.
    pub(super) fn close_dropped(&self, read_at: Instant, exists: impl Fn(&Bytes) -> bool) {
        self.0
            .lock()
            .retain(|_, it| it.used >= read_at || exists(&it.index.name));
    }
}

impl Searcher<'_> {
    /// Replies with the first rows.
    pub(super) async fn open_cursor(
        self,
        inquiry: Inquiry<'_>,
        (request, args): (SearchRequest, Vec<Bytes>),
        options: CursorOptions,
    ) -> Result<Reply, CommandResult> {
        self.0.search.cursors.check_room(inquiry.index)?;
        // Later pages are read outside a step, where its writes may not exist.
        let is_lazy = request.is_row_by_row()
            && inquiry.own_writes.is_empty()
            && self.are_all_nodes_current();
        let work = if is_lazy {
            ShardTask::Matches { args: args.clone() }
        } else {
            ShardTask::Aggregate { args: args.clone() }
        };
        let (answer, index) = (self.ask_all(inquiry, work).await?, inquiry.index.clone());
        let open = move |_: &Executor, allowance: &mut Allowance| {
            let (rows, keys) = if is_lazy {
                (Vec::new(), matching_keys(&request, answer))
            } else {
                (aggregate_rows(&request, answer, allowance)?.1, Vec::new())
            };
            Ok(OpenCursor {
                index,
                request: Arc::new(request),
                args,
                rows: rows.into(),
                keys: keys.into(),
                options,
                used: Instant::now(),
            })
        };
        let mut cursor = self.on_search_thread(open).await?;
        self.compute_page(inquiry, &mut cursor).await?;
        self.0.search.cursors.check_room(inquiry.index)?;
        // JavaScript has no exact integers above 53 bits.
        Ok(self.next_page((self.0.env().random() >> 12).cast_signed() + 1, cursor))
    }

    /// A document that has ceased to match since the cursor was opened is left out.
    async fn compute_page(
        self,
        inquiry: Inquiry<'_>,
        cursor: &mut OpenCursor,
    ) -> Result<(), CommandResult> {
        let mut wanted = cursor.options.count.min(MAX_KEYS_PER_QUERY);
        while cursor.rows.len() < cursor.options.count && !cursor.keys.is_empty() {
            let keys = Vec::from_iter(cursor.keys.iter().take(wanted).cloned());
            let (request, count) = (cursor.request.clone(), keys.len());
            let args = [
                &cursor.args[..],
                &["INKEYS".into(), count.to_string().into()],
                &keys,
            ]
            .concat();
            let answer = self.ask_all(inquiry, ShardTask::Aggregate { args }).await?;
            cursor.rows.extend(
                self.on_search_thread(move |_, allowance| {
                    rows_of_keys(&request, &keys, answer, allowance)
                })
                .await?,
            );
            cursor.keys.drain(..count);
            // A filter that keeps few rows must not take a query for each.
            wanted = MAX_KEYS_PER_QUERY.min(2 * wanted);
        }
        Ok(())
    }

    fn next_page(self, id: i64, mut cursor: OpenCursor) -> Reply {
        let page = Vec::from_iter(
            cursor
                .rows
                .drain(..cursor.options.count.min(cursor.rows.len())),
        );
        let has_more = page.len() == cursor.options.count;
        let rows = aggregate_reply(&cursor.request, page.len(), &page);
        if has_more {
            self.0.search.cursors.put(id, cursor);
        }
        Reply::array([rows, Reply::Int(if has_more { id } else { 0 })])
    }

    /// `FT.CURSOR`.
    pub(super) async fn use_cursor(self, inquiry: Inquiry<'_>) -> Result<Reply, CommandResult> {
        let (call, cursors) = (inquiry.task.as_call(), &self.0.search.cursors);
        let reads = keyword(call.arg(1), &[("READ", true), ("DEL", false)])
            .ok_or_else(|| unknown_argument(call.arg(1)))?;
        let (id, mut rest) = (
            int_as(call.arg(3)).ok_or(Reply::error("Bad cursor ID"))?,
            call.cursor(4),
        );
        let count = rest
            .take("COUNT")
            .then(|| rest.count("COUNT"))
            .transpose()?;
        rest.finish()?;
        let mut cursor = match cursors.take(id, inquiry.index) {
            Some(cursor) if reads => cursor,
            Some(_) => return Ok(Reply::ok()),
            None if reads => return Err(Reply::error(format!("Cursor not found, id: {id}")).into()),
            None => return Err(Reply::error("Cursor does not exist").into()),
        };
        cursor.options.count = count.filter(|it| *it > 0).unwrap_or(cursor.options.count);
        if let Err(failed) = self.compute_page(inquiry, &mut cursor).await {
            cursors.put(id, cursor);
            return Err(failed);
        }
        Ok(self.next_page(id, cursor))
    }
}
