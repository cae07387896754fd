//! Reads and writes a stream's consumer groups, their consumers and their pending entries.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{Opened, behind, consumer_of, pending_of, sides_of};
use crate::elements::break_if;
use crate::stream::group::{
    Consumer, ConsumerGroup, PendingEntry, consumer_rows, group_row, owned_rows, owned_rows_of_all,
    owner_in_index, pending_row, pending_rows,
};
use crate::stream::id::Id;
use redynamo_base::kind::RowTag;
use redynamo_base::scratch;
use redynamo_model::key_reader::{ElementRange, PAGE_ROWS};
use redynamo_model::value_scan::ValueScan;
use redynamo_model::{Draft, Fault, KeyReader};

impl Opened<'_> {
    /// Returns the consumer group with this name, if it exists.
    pub(crate) fn group(
        &self,
        reader: &mut impl KeyReader,
        name: &[u8],
    ) -> Result<Option<ConsumerGroup>, Fault> {
        let sides = self.sides(reader, &group_row(name), ConsumerGroup::read)?;
        let joined = || ConsumerGroup {
            name: Bytes::copy_from_slice(name),
            ..ConsumerGroup::join(&sides, None)
        };
        Ok((!sides.is_empty()).then(joined))
    }

    pub(crate) fn put_group(&self, draft: &mut Draft, group: &ConsumerGroup) -> Result<(), Fault> {
        self.put_side(draft, &group_row(&group.name), group.to_bytes())
    }

    /// Returns all consumer groups, sorted by name.
    pub(crate) fn groups(&self, reader: &mut impl KeyReader) -> Result<Vec<ConsumerGroup>, Fault> {
        self.rewound_groups(reader, None)
    }

    /// Like [`Self::groups`], but moves each group back to `parted` if it is past that id.
    pub(super) fn rewound_groups(
        &self,
        reader: &mut impl KeyReader,
        parted: Option<Id>,
    ) -> Result<Vec<ConsumerGroup>, Fault> {
        let now = reader.now();
        let mut groups = Vec::new();
        self.each_side(reader, &group_row(b""), |name, row| {
            let group = ConsumerGroup::join(&sides_of(row, now, ConsumerGroup::read)?, parted);
            groups.push(ConsumerGroup { name, ..group });
            Ok(())
        })?;
        Ok(groups)
    }

    /// Removes a group with its consumers and pending entries.
    pub(crate) fn remove_group(
        &self,
        draft: &mut Draft,
        group: &ConsumerGroup,
    ) -> Result<(), Fault> {
        for rows in [consumer_rows(&group.name), pending_rows(&group.name)] {
            self.remove_rows(draft, &rows)?;
        }
        self.remove_side(draft, &group_row(&group.name))
    }

    pub(crate) fn consumer(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
        name: &[u8],
    ) -> Result<Option<Consumer>, Fault> {
        let sides = self.sides(reader, &consumer_row(group, name), Consumer::read)?;
        Ok(sides
            .into_iter()
            .map(|(_, consumer)| consumer)
            .reduce(Consumer::join))
    }

    pub(crate) fn put_consumer(
        &self,
        draft: &mut Draft,
        group: &ConsumerGroup,
        name: &[u8],
        consumer: Consumer,
    ) -> Result<(), Fault> {
        let row = consumer_row(group, name);
        self.put_side(draft, &row, consumer.to_bytes())
    }

    /// Removes a consumer and its pending entries. Returns the number of those entries.
    pub(crate) fn remove_consumer(
        &self,
        draft: &mut Draft,
        group: &ConsumerGroup,
        name: &[u8],
    ) -> Result<u64, Fault> {
        let mut owned = Vec::new();
        self.owned(draft, group, name, group.pending_from, |id| {
            owned.push(id);
            ControlFlow::Continue(())
        })?;
        owned
            .iter()
            .try_for_each(|id| self.remove_pending(draft, group, *id))?;
        self.remove_side(draft, &consumer_row(group, name))?;
        Ok(owned.len() as u64)
    }

    /// Returns a group's consumers, sorted by name.
    fn consumers(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
    ) -> Result<Vec<(Bytes, Consumer)>, Fault> {
        let now = reader.now();
        let mut consumers = Vec::new();
        self.each_side(reader, &consumer_rows(&group.name), |name, row| {
            consumers.push((name, consumer_of(row, now)?));
            Ok(())
        })?;
        Ok(consumers)
    }

    /// Returns the group's pending entry for `id`, if any.
    pub(crate) fn pending(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
        id: Id,
    ) -> Result<Option<PendingEntry>, Fault> {
        self.side(reader, &pending_row(&group.name, id), pending_of)
    }

    pub(crate) fn put_pending(
        &self,
        draft: &mut Draft,
        group: &ConsumerGroup,
        id: Id,
        pending: &PendingEntry,
    ) -> Result<(), Fault> {
        self.put_side(draft, &pending_row(&group.name, id), pending.to_bytes())
    }

    pub(crate) fn remove_pending(
        &self,
        draft: &mut Draft,
        group: &ConsumerGroup,
        id: Id,
    ) -> Result<(), Fault> {
        self.remove_side(draft, &pending_row(&group.name, id))
    }

    /// Returns a group's lowest pending id, or `Id::MAX` if there is none.
    pub(crate) fn first_pending(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
    ) -> Result<Id, Fault> {
        let page = PendingPages::new(group, None, Id::MIN, 1).next(reader, self)?;
        Ok(page
            .and_then(|page| page.first().map(|(id, _)| *id))
            .unwrap_or(Id::MAX))
    }

    /// Returns a group's lowest and highest pending ids, if any.
    pub(crate) fn pending_ends(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
    ) -> Result<Option<(Id, Id)>, Fault> {
        let first = self.first_pending(reader, group)?;
        if first == Id::MAX {
            return Ok(None);
        }
        let from = pending_row(&group.name, first);
        let mut to = Some(Bytes::from(behind(&pending_rows(&group.name))));
        while let Some(end) = to {
            let span = ElementRange::new(&from, Some(&end));
            let (page, next) =
                reader.read_page_with_tag_rev(self.key, self.held, RowTag::STREAM_SIDE, span, 1)?;
            if let Some(last) = page.first() {
                return Ok(Some((first, Id::of_name(&last.name))));
            }
            to = next;
        }
        Ok(Some((first, first)))
    }

    /// Creates or updates a consumer: sets its `seen-time` and, if it received entries, its `active-time`.
    pub(crate) fn note_consumer(
        &self,
        draft: &mut Draft,
        group: &ConsumerGroup,
        name: &[u8],
        got: bool,
    ) -> Result<(), Fault> {
        let (now, known) = (draft.now(), self.consumer(draft, group, name)?);
        let active = if got {
            Some(now)
        } else {
            known.and_then(|it| it.active)
        };
        self.put_consumer(draft, group, name, Consumer { seen: now, active })
    }

    /// Calls `each` for a consumer's pending ids, starting at `from`, until it returns `Break`.
    fn owned(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
        consumer: &[u8],
        from: Id,
        mut each: impl FnMut(Id) -> ControlFlow<()>,
    ) -> Result<(), Fault> {
        // The index cannot distinguish a consumer named "" from entries released by `XNACK`, so scan the pending rows.
        if consumer.is_empty() {
            let now = reader.now();
            return self.walk_pending(reader, group, from, |name, row| {
                let is_own = pending_of(row, now)?
                    .consumer
                    .is_some_and(|it| it.is_empty());
                Ok(if is_own {
                    each(Id::of_name(&name))
                } else {
                    ControlFlow::Continue(())
                })
            });
        }
        let rows = owned_rows(&group.name, consumer);
        self.beside(reader, RowTag::STREAM_PENDING, &rows, from, |name, _| {
            Ok(each(Id::of_name(&name)))
        })
    }

    /// Returns a group's consumers, sorted by name, each with the number of its pending entries.
    pub(crate) fn counted_consumers(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
    ) -> Result<Vec<(Bytes, Consumer, u64)>, Fault> {
        // The index has each consumer's entries together, so one pass counts them all.
        let (rows, mut runs) = (owned_rows_of_all(&group.name), Vec::<(Bytes, u64)>::new());
        let to = behind(&rows);
        let index = ValueScan {
            tag: RowTag::STREAM_PENDING,
            span: ElementRange::new(&rows, Some(&to)),
            ..ValueScan::of(self.key, self.held)
        };
        index.run(reader, &mut |row| {
            let owner = owner_in_index(&group.name, row.name);
            let count = u64::from(Id::of_name(row.name) >= group.pending_from);
            match runs.last_mut().filter(|run| run.0 == owner) {
                Some(run) => run.1 += count,
                None => runs.push((scratch::copy(owner), count)),
            }
            ControlFlow::Continue(())
        })?;
        let mut counted = Vec::new();
        for (name, consumer) in self.consumers(reader, group)? {
            let run = runs.binary_search_by_key(&(name.len(), &name), |it| (it.0.len(), &it.0));
            let count = match run {
                Ok(_) if name.is_empty() => self.count_owned(reader, group, &name)?,
                Ok(at) => runs[at].1,
                Err(_) => 0,
            };
            counted.push((name, consumer, count));
        }
        Ok(counted)
    }

    /// Counts a consumer's pending entries.
    fn count_owned(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
        consumer: &[u8],
    ) -> Result<u64, Fault> {
        let mut count = 0;
        self.owned(reader, group, consumer, group.pending_from, |_| {
            count += 1;
            ControlFlow::Continue(())
        })?;
        Ok(count)
    }

    /// Counts a group's pending entries that have no consumer, because `XNACK` released them.
    pub(crate) fn count_released(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
    ) -> Result<u64, Fault> {
        let (mut count, rows) = (0u64, owned_rows(&group.name, b""));
        let from = group.pending_from;
        self.beside(reader, RowTag::STREAM_PENDING, &rows, from, |_, _| {
            count += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        if count > 0 && self.consumer(reader, group, b"")?.is_some() {
            count = count.saturating_sub(self.count_owned(reader, group, b"")?);
        }
        Ok(count)
    }

    /// How many entries are pending in a group.
    pub(crate) fn count_pending(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
    ) -> Result<u64, Fault> {
        let (from, to) = (
            pending_row(&group.name, group.pending_from),
            behind(&pending_rows(&group.name)),
        );
        self.count_sides(reader, &from, &to)
    }

    pub(crate) fn count_consumers(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
    ) -> Result<u64, Fault> {
        let rows = consumer_rows(&group.name);
        self.count_sides(reader, &rows, &behind(&rows))
    }

    /// Counts the metadata rows in `[from, to)`. Unless they are few, it takes the difference of two ranks.
    fn count_sides(
        &self,
        reader: &mut impl KeyReader,
        from: &[u8],
        to: &[u8],
    ) -> Result<u64, Fault> {
        const FEW: usize = 16;
        let (tag, span) = (RowTag::STREAM_SIDE, ElementRange::new(from, Some(to)));
        match reader.read_page_with_tag(self.key, self.held, tag, span, FEW)? {
            (all, None) => Ok(all.len() as u64),
            _ => reader.count_in_range(self.key, self.held, tag, span),
        }
    }
}

/// Pending entries of a group, or of one of its consumers, a page at a time.
pub(crate) struct PendingPages<'a> {
    group: &'a ConsumerGroup,
    consumer: Option<&'a [u8]>,
    next: Option<Id>,
    size: usize,
}

impl<'a> PendingPages<'a> {
    /// Starts a scan of pending entries at id `from`. `expected` estimates how many are needed, and sets the batch size.
    pub(crate) fn new(
        group: &'a ConsumerGroup,
        consumer: Option<&'a Bytes>,
        from: Id,
        expected: u64,
    ) -> Self {
        let size = expected.clamp(1, PAGE_ROWS as u64) as usize;
        PendingPages {
            group,
            consumer: consumer.map(|name| &name[..]),
            next: Some(from.max(group.pending_from)),
            size,
        }
    }

    /// Returns the next batch of pending entries, or `None` at the end.
    pub(crate) fn next(
        &mut self,
        reader: &mut impl KeyReader,
        stream: &Opened,
    ) -> Result<Option<Vec<(Id, PendingEntry)>>, Fault> {
        let Some(from) = self.next else {
            return Ok(None);
        };
        let mut page = Vec::new();
        let size = self.size;
        let now = reader.now();
        match self.consumer {
            None => stream.walk_pending(reader, self.group, from, |name, row| {
                page.push((Id::of_name(&name), pending_of(row, now)?));
                Ok(break_if(page.len() == size))
            })?,
            Some(consumer) => {
                let mut owned = Vec::new();
                stream.owned(reader, self.group, consumer, from, |id| {
                    owned.push(id);
                    break_if(owned.len() == size)
                })?;
                for id in owned {
                    let pending = stream.pending(reader, self.group, id)?;
                    page.extend(pending.map(|pending| (id, pending)));
                }
            }
        }
        self.next = page.last().and_then(|(id, _)| id.next());
        Ok(Some(page).filter(|page| !page.is_empty()))
    }
}

fn consumer_row(group: &ConsumerGroup, name: &[u8]) -> Vec<u8> {
    [&consumer_rows(&group.name)[..], name].concat()
}
