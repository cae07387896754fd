//! `FLUSHDB` and `FLUSHALL` within a step.

use super::keyspace::check_flush;
use super::listing::list_up_to;
use crate::core::call::Call;
use crate::core::errors::{Answer, CommandError};
use redynamo_base::id::Db;
use redynamo_model::key_list::{FlushMethod, KeyFilter};
use redynamo_model::{Draft, Fault};
use redynamo_resp::Reply;

pub(super) fn flushdb(call: &Call, draft: &mut Draft) -> Answer {
    flush(call, draft, [draft.db()])
}

pub(super) fn flushall(call: &Call, draft: &mut Draft) -> Answer {
    let all = (0..=u8::MAX).map(Db);
    let dbs = Vec::from_iter(all.filter(|db| draft.scope().can_select(*db)));
    flush(call, draft, dbs)
}

fn flush(call: &Call, draft: &mut Draft, dbs: impl IntoIterator<Item = Db>) -> Answer {
    check_flush(call)?;
    for_each_fetching(dbs, |db| {
        if draft.editor().flush(db)? == FlushMethod::AtCommit {
            return Ok(());
        }
        let now = draft.now();
        let keys = list_up_to(draft, KeyFilter::by_kind(db, None), usize::MAX, now)?;
        draft.in_database(db, |draft| {
            for_each_fetching(keys, |key| Ok(draft.remove(&key).map(drop)?))
        })
    })?;
    // A flush sends no keyspace events, which are derived from the changes since the savepoint.
    draft.editor().set_savepoint();
    Ok(Reply::ok())
}

/// Calls `work` for each item. If one needs rows from another node, goes on before it fails, so that all are fetched in one batch.
pub(super) fn for_each_fetching<T>(
    items: impl IntoIterator<Item = T>,
    mut work: impl FnMut(T) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let mut result = Ok(());
    for item in items {
        match work(item) {
            stopped @ Err(CommandError::Fault(Fault::Stopped)) => result = stopped,
            done => done?,
        }
    }
    result
}
