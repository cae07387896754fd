//! Writes the keys of a backup as new writes, which earlier deletions do not cover.

use std::sync::Arc;

use bytes::Bytes;

use super::Gathered;
use super::element_export::{self, internal};
use crate::base::id::Db;
use crate::causality::Cell;
use crate::commands::core::session::Quorum;
use crate::model::look::Look;
use crate::model::{RowKey, summarize};
use crate::replication::{Coordinator, Finished, Task, arguments};
use crate::resp::Reply;

impl Coordinator {
    /// Writes a key as its rows say, unless it exists. Whether it was written; `None` if they say that it has ended.
    ///
    /// # Errors
    /// The write that failed. A part of a collection may be there then.
    pub async fn write_anew(
        self: &Arc<Self>,
        db: Db,
        rows: Vec<(Bytes, Cell)>,
    ) -> Result<Option<bool>, Finished> {
        let (Some(spec), Some((row, _))) = (internal(b".PUT"), rows.first()) else {
            return Ok(None);
        };
        let key = RowKey::decode(row.clone())
            .map_err(|error| Reply::error(error.to_string()))?
            .key;
        let task = Task::new(spec, arguments([]), db, Quorum::default());
        self.put_gathered(&task, &key, Gathered::of(rows)).await
    }

    async fn put_gathered(
        self: &Arc<Self>,
        task: &Task,
        key: &Bytes,
        mut rows: Gathered,
    ) -> Result<Option<bool>, Finished> {
        let odd = |fault: crate::model::Fault| Finished::not_done(fault.to_string());
        let read = self.over(&mut rows, task, |view| {
            Ok((view.holds(key)?, view.image(key)?))
        });
        let (holds, image) = read.map_err(odd)?;
        if holds.kind().is_none() {
            return Ok(None);
        }
        let put = self
            .put_image(task, task.db, key, image.as_ref(), true)
            .await?;
        let mut from =
            Some(Bytes::new()).filter(|_| put.reply == Reply::Int(1) && !holds.parts.is_empty());
        let mut ends = element_export::text_of(holds.ends);
        while let Some(first) = from {
            let (page, next) = self
                .over(&mut rows, task, |view| view.exported_elements(key, &first))
                .map_err(odd)?;
            let text = if image.is_some() { "1" } else { "0" };
            let head = [
                key.clone(),
                "0".into(),
                std::mem::replace(&mut ends, "-".into()),
                text.into(),
            ];
            self.run_internal(
                task,
                task.db,
                ".FILL",
                head.into_iter()
                    .chain(page.iter().map(element_export::encode))
                    .collect(),
            )
            .await?;
            from = next;
        }
        Ok(Some(put.reply == Reply::Int(1)))
    }
}

impl Gathered {
    /// A key by its rows, as others may see them.
    fn of(rows: Vec<(Bytes, Cell)>) -> Gathered {
        let mut gathered = Gathered::default();
        let Some(head) = rows.first().and_then(|(row, _)| RowKey::head_of(row)) else {
            return gathered;
        };
        let mut cell = rows
            .first()
            .filter(|(row, _)| *row == head)
            .map(|(_, cell)| cell.clone())
            .unwrap_or_default();
        let mut summary = summarize::recount(&cell, &cell);
        for (row, cell) in rows.into_iter().filter(|(row, _)| *row != head) {
            summarize::count_row(&mut summary, &row, &cell, |_, _| 0);
            let index = RowKey::split(&row)
                .and_then(|(tag, _)| summarize::index_of(&head, tag, &row, &cell));
            gathered
                .0
                .extend(index.map(|(row, cell)| (row, Arc::new(cell))));
            gathered.0.insert(row, Arc::new(cell));
        }
        cell.set_summary(Some(Box::new(summary)));
        gathered.0.insert(head, Arc::new(cell));
        gathered
    }
}
