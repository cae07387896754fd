//! Restores the keys of a backup as new writes, so that earlier deletions do not hide them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::Executor;
use super::scripts::functions::LIBRARIES_KEY;
use super::search::index_catalog::{CATALOG_KEY, Catalog};
use redynamo_base::id::Db;
use redynamo_causality::{Cell, Clock, Moment, Stamp};
use redynamo_commands::core::operator::RestoredNames;
use redynamo_commands::core::session::Quorum;
use redynamo_model::key_reader::{KeyReader, RowPage};
use redynamo_model::{Fault, RowKey, RowSource, View, summarize};
use redynamo_replication::routing::key_by_key::element_export::{self, find_internal_command};
use redynamo_replication::{CommandResult, Replicator, Task, arguments};
use redynamo_resp::Reply;

impl Executor {
    /// Restores a key from its backed-up rows, if it is missing or `replace` is set. Returns whether it was written; `None` if
    /// the rows hold no live value.
    ///
    /// # Errors
    /// Returns the result of the write that failed. A collection may then be partly restored.
    pub async fn restore_key(
        self: &Arc<Self>,
        db: Db,
        key: &Bytes,
        rows: Vec<(Bytes, Cell)>,
        replace: bool,
    ) -> Result<Option<bool>, CommandResult> {
        let (task, mut rows) = (build_internal_put_task(db)?, BackedUpKey::from_rows(rows));
        let fallback = self.key_by_key_runner(&task);
        let read = rows.with_view(self, db, |view| {
            Ok((view.contents(key)?, view.visible_values(key)?))
        });
        let (holds, image) = read.map_err(unreadable_backup_error)?;
        if holds.kind().is_none() {
            return Ok(None);
        }
        // When restoring a collection over an existing key, let the first page of elements overwrite the key in one write.
        // Deleting the key first would let readers find it missing.
        let mut overwrites = replace && image.is_none();
        if !overwrites {
            let put = fallback.put_value_and_siblings(db, key, image.as_ref(), !replace);
            if put.await?.reply != Reply::Int(1) {
                return Ok(Some(false));
            }
        }
        let mut from = (!holds.parts.is_empty()).then(Bytes::new);
        let mut ends = element_export::deadline_argument(holds.ends);
        let flag = |is_set: bool| Bytes::from(if is_set { "1" } else { "0" });
        while let Some(first) = from {
            let (page, next) = rows
                .with_view(self, db, |view| view.export_element_page(key, &first))
                .map_err(unreadable_backup_error)?;
            from = next;
            if page.is_empty() {
                continue;
            }
            let head = [
                key.clone(),
                flag(std::mem::take(&mut overwrites)),
                std::mem::replace(&mut ends, "-".into()),
                flag(image.is_some()),
            ];
            let elements = page.iter().map(element_export::encode);
            let args = head.into_iter().chain(elements).collect();
            fallback.run_internal_command(db, ".FILL", args).await?;
        }
        // The first write clears `overwrites`. If it is still set, nothing was written, because all backed-up elements of the key
        // have expired.
        Ok((!overwrites).then_some(true))
    }

    /// Returns what [`Executor::restore_key`] would, and writes nothing.
    pub async fn would_restore_key(
        self: &Arc<Self>,
        db: Db,
        key: &Bytes,
        rows: Vec<(Bytes, Cell)>,
        replace: bool,
    ) -> Result<Option<bool>, CommandResult> {
        let holds = BackedUpKey::from_rows(rows).with_view(self, db, |view| view.contents(key));
        let is_live = holds.map_err(unreadable_backup_error)?.kind().is_some();
        if !is_live || replace {
            return Ok(is_live.then_some(true));
        }
        let args = arguments(["EXISTS".into(), key.clone()]);
        let spec = redynamo_commands::resolve(&args)?;
        let found = Box::pin(self.run(Task::new(spec, args, db, Quorum::default()))).await;
        match found.reply {
            Reply::Int(count) => Ok(Some(count == 0)),
            _ => Err(found),
        }
    }

    /// Restores function libraries from the backed-up rows of [`LIBRARIES_KEY`].
    pub async fn restore_libraries(
        self: &Arc<Self>,
        rows: Vec<(Bytes, Cell)>,
        replace: bool,
    ) -> Result<RestoredNames, CommandResult> {
        let codes = self.values_of_internal_hash(LIBRARIES_KEY, rows)?;
        self.libraries.restore_backup(self, &codes, replace).await
    }

    /// Restores the definitions of search indexes from the backed-up rows of [`CATALOG_KEY`].
    pub async fn restore_indexes(
        self: &Arc<Self>,
        rows: Vec<(Bytes, Cell)>,
        replace: bool,
    ) -> Result<RestoredNames, CommandResult> {
        let catalog = Catalog::decode(self.values_of_internal_hash(CATALOG_KEY, rows)?);
        self.searcher().restore_catalog(&catalog, replace).await
    }

    fn values_of_internal_hash(
        &self,
        key: &[u8],
        rows: Vec<(Bytes, Cell)>,
    ) -> Result<Vec<Bytes>, CommandResult> {
        let mut rows = BackedUpKey::from_rows(rows);
        let (mut values, mut from) = (Vec::new(), Some(Bytes::new()));
        while let Some(first) = from {
            let (page, next) = rows
                .with_view(self, Db::OWN, |view| view.export_element_page(key, &first))
                .map_err(unreadable_backup_error)?;
            values.extend(page.into_iter().map(|field| field.image.winner.0));
            from = next;
        }
        Ok(values)
    }
}

fn build_internal_put_task(db: Db) -> Result<Task, CommandResult> {
    let spec = find_internal_command(b".PUT").ok_or_else(|| {
        CommandResult::too_few_replicas(
            "an internal command is missing from the command table; this is a bug in redynamo",
        )
    })?;
    Ok(Task::new(spec, arguments([]), db, Quorum::default()))
}

fn unreadable_backup_error(fault: Fault) -> CommandResult {
    CommandResult::too_few_replicas(fault.to_string())
}

/// The backed-up rows of one key.
#[derive(Default)]
struct BackedUpKey(BTreeMap<Bytes, Arc<Cell>>);

impl BackedUpKey {
    /// Calls `read` with a view of the rows at the present time.
    fn with_view<T>(&mut self, core: &Replicator, db: Db, read: impl FnOnce(&mut View) -> T) -> T {
        let now = core.env().now_ms();
        let moment = Moment {
            now,
            stamp: Stamp::first_in_ms(now),
        };
        read(&mut View::new(
            self,
            core.replica().causal_context_sealer(),
            db,
            moment,
        ))
    }

    /// Builds a key from its replicated rows, recomputing its summary and index rows.
    fn from_rows(rows: Vec<(Bytes, Cell)>) -> BackedUpKey {
        let mut key = BackedUpKey::default();
        let Some(head) = rows.first().and_then(|(row, _)| RowKey::head_of(row)) else {
            return key;
        };
        let head_row = rows.first().filter(|(row, _)| *row == head);
        let mut cell = head_row.map(|(_, cell)| cell.clone()).unwrap_or_default();
        let mut summary = summarize::summary_with_zero_counts(&cell, &cell);
        for (row, cell) in rows.into_iter().filter(|(row, _)| *row != head) {
            summarize::add_row_to_summary(&mut summary, &row, &cell, |_, _| 0);
            let index = RowKey::tag_and_element(&row)
                .and_then(|(tag, _)| summarize::index_row_of(&head, tag, &row, &cell));
            key.0.extend(index.map(|(row, cell)| (row, Arc::new(cell))));
            key.0.insert(row, Arc::new(cell));
        }
        cell.set_summary(Some(Box::new(summary)));
        key.0.insert(head, Arc::new(cell));
        key
    }
}

impl RowSource for BackedUpKey {
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        Ok(self.0.get(row).cloned().unwrap_or_default())
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let mut within = self.0.range(from.clone()..to.clone());
        let page = within.by_ref().take(limit);
        let rows = page
            .filter(|(row, _)| !RowKey::is_head(row))
            .map(|(row, cell)| (row.clone(), cell.clone()))
            .collect();
        Ok((rows, within.next().map(|(row, _)| row.clone())))
    }

    fn region_clock(&self, _: &[u8]) -> Clock {
        Clock::new()
    }
}
