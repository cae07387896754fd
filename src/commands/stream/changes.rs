//! Translates a stream's changes into commands for a Redis replica.

use bytes::Bytes;

use super::dump::log_of;
use super::group::{LOG, SideRow};
use super::id::Id;
use super::opened::{Opened, field_texts};
use crate::patch::{CommandSink, PatchOutcome};
use redynamo_base::kind::RowTag;
use redynamo_model::dirty::FormerRows;
use redynamo_model::{Element, Fault, KeyReader, RowKey, View, VisibleRow};

struct Patcher<'a, 'v> {
    view: &'a mut View<'v>,
    key: &'a [u8],
    stream: Opened<'a>,
    out: &'a mut dyn CommandSink,
}

pub(crate) fn stream_changes(
    view: &mut View,
    key: &[u8],
    former: &FormerRows,
    out: &mut dyn CommandSink,
) -> Result<PatchOutcome, Fault> {
    let Some(stream) = Opened::read(view, key)? else {
        return Ok(PatchOutcome::Impossible);
    };
    let log_row = RowKey::element(&view.head_row_key(key), RowTag::STREAM_SIDE, LOG);
    let cell = view.read_cell(&log_row)?;
    let former_cell = former.get(&log_row).unwrap_or(&cell).clone();
    let log_in = |cell| {
        let name = Bytes::new();
        log_of(&Element { name, cell }, view.now())
    };
    let (before, had_parted) = log_in(former_cell)?;
    let (after, has_parted) = log_in(cell)?;
    // The change cannot be sent incrementally if the stream's ids or counts decrease or contradict its entries, since Redis
    // rejects that. Both can happen while a repair delivers rows one by one.
    let goes_on =
        before.last <= after.last && before.deleted <= after.deleted && after.deleted <= after.last;
    if !goes_on || after.added < stream.len || had_parted.or(has_parted).is_some() {
        return Ok(PatchOutcome::Impossible);
    }
    let mut patcher = Patcher {
        view,
        key,
        stream,
        out,
    };
    for (row, cell) in former {
        let was_there = VisibleRow::from_versions(cell.versions(), 0).is_some();
        let name = RowKey::element_of(row);
        let patch = if *row < log_row {
            patcher.entry(Id::of_name(&name), was_there, before.last)?
        } else {
            patcher.side_row(SideRow::parse(&name)?, was_there)?
        };
        if patch == PatchOutcome::Impossible {
            return Ok(patch);
        }
    }
    Ok(PatchOutcome::Written)
}

impl Patcher<'_, '_> {
    fn entry(&mut self, id: Id, was_there: bool, former_last: Id) -> Result<PatchOutcome, Fault> {
        let text = id.to_string();
        match self.stream.entry(self.view, id)? {
            Some(_) if was_there || id <= former_last || id > self.stream.log.last => {
                return Ok(PatchOutcome::Impossible);
            }
            Some(entry) => {
                let fields: Vec<Bytes> =
                    field_texts(&entry.visible_value(self.view.now())).collect();
                let mut words = vec![&b"XADD"[..], self.key, text.as_bytes()];
                words.extend(fields.iter().map(|field| &field[..]));
                self.out.command(&words);
            }
            None if !was_there => {}
            None if id <= self.stream.log.deleted => {
                self.out.command(&[b"XDEL", self.key, text.as_bytes()])
            }
            // The entry was trimmed. Unlike `XDEL`, trimming leaves `max-deleted-entry-id` unchanged.
            None => match id
                .next()
                .filter(|_| self.stream.len == 0 || id < self.stream.log.first)
            {
                Some(next) => {
                    self.out
                        .command(&[b"XTRIM", self.key, b"MINID", next.to_string().as_bytes()])
                }
                None => return Ok(PatchOutcome::Impossible),
            },
        }
        Ok(PatchOutcome::Written)
    }

    fn side_row(&mut self, row: SideRow, was_there: bool) -> Result<PatchOutcome, Fault> {
        match row {
            SideRow::Log => {
                let log = &self.stream.log;
                let [last, deleted] = [log.last, log.deleted].map(|id| id.to_string().into_bytes());
                let added = log.added.to_string().into_bytes();
                self.out.command(&[
                    b"XSETID",
                    self.key,
                    &last,
                    b"ENTRIESADDED",
                    &added,
                    b"MAXDELETEDID",
                    &deleted,
                ]);
            }
            SideRow::Group(name) => self.group(&name, was_there)?,
            SideRow::Consumer { group, name } => self.consumer(&group, &name, was_there)?,
            SideRow::Pending { group, id } => return self.pending(&group, id, was_there),
            // Skip idempotent producer state, because the replica may be older than Redis 8.6.
            SideRow::Window | SideRow::Totals | SideRow::Queue | SideRow::Message { .. } => {}
        }
        Ok(PatchOutcome::Written)
    }

    fn group(&mut self, name: &[u8], was_there: bool) -> Result<(), Fault> {
        let Some(group) = self.stream.group(self.view, name)? else {
            self.out.command(&[b"XGROUP", b"DESTROY", self.key, name]);
            return Ok(());
        };
        let verb = if was_there { "SETID" } else { "CREATE" };
        let [last, read] =
            [group.last.to_string(), group.read.unwrap_or(-1).to_string()].map(String::into_bytes);
        self.out.command(&[
            b"XGROUP",
            verb.as_bytes(),
            self.key,
            name,
            &last,
            b"ENTRIESREAD",
            &read,
        ]);
        Ok(())
    }

    fn consumer(&mut self, group: &[u8], name: &[u8], was_there: bool) -> Result<(), Fault> {
        let Some(group) = self.stream.group(self.view, group)? else {
            return Ok(());
        };
        if self.stream.consumer(self.view, &group, name)?.is_some() != was_there {
            let verb = if was_there {
                "DELCONSUMER"
            } else {
                "CREATECONSUMER"
            };
            self.out
                .command(&[b"XGROUP", verb.as_bytes(), self.key, &group.name, name]);
        }
        Ok(())
    }

    fn pending(&mut self, group: &[u8], id: Id, was_there: bool) -> Result<PatchOutcome, Fault> {
        let Some(group) = self.stream.group(self.view, group)? else {
            return Ok(PatchOutcome::Written);
        };
        let text = id.to_string();
        match self.stream.pending(self.view, &group, id)? {
            // The entry is pending but has been deleted from the stream. No Redis command can add a deleted entry to a pending
            // list, so this change cannot be sent as commands.
            Some(_) if self.stream.entry(self.view, id)?.is_none() => {
                return Ok(PatchOutcome::Impossible);
            }
            Some(pending) => {
                let [time, count] = [pending.delivered, pending.times]
                    .map(|number| number.to_string().into_bytes());
                let claim: [&[u8]; 6] = [
                    b"XCLAIM",
                    self.key,
                    &group.name,
                    pending.consumer.as_deref().unwrap_or_default(),
                    b"0",
                    text.as_bytes(),
                ];
                let options: [&[u8]; 6] =
                    [b"TIME", &time, b"RETRYCOUNT", &count, b"FORCE", b"JUSTID"];
                self.out.command(&[claim, options].concat());
            }
            None if was_there => {
                self.out
                    .command(&[b"XACK", self.key, &group.name, text.as_bytes()])
            }
            None => {}
        }
        Ok(PatchOutcome::Written)
    }
}
