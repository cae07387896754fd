//! Finds this site's rows with a version that the sender has deleted without naming its row, as after a comparison.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::SiteResult;
use redynamo_base::wire::Wire;
use redynamo_causality::{Cell, Clock};
use redynamo_executor::export::BatchReader;
use redynamo_executor::export::frame::{DataFrame, LargeValueBuffer};
use redynamo_model::draft::{SiteChanges, is_shared_between_sites};

pub(super) struct StaleRows {
    /// Reads a copy of the region.
    reader: BatchReader,
    large_values: LargeValueBuffer,
    /// The last row that the reader has returned.
    read_up_to: Bytes,
    ahead: BTreeMap<Bytes, Cell>,
    survivors: Clock,
}

impl StaleRows {
    /// `uncommitted` are the encoded [`SiteChanges`] that the copy lacks, in order. Their rows take the place of the copy's.
    pub(super) fn new(
        reader: BatchReader,
        uncommitted: impl Iterator<Item = Bytes>,
        survivors: Clock,
    ) -> SiteResult<StaleRows> {
        let mut ahead = BTreeMap::new();
        for changes in uncommitted {
            ahead.extend(SiteChanges::from_bytes(changes)?.rows);
        }
        Ok(StaleRows {
            reader,
            large_values: LargeValueBuffer::default(),
            read_up_to: Bytes::new(),
            ahead,
            survivors,
        })
    }

    /// Returns the next row up to `until`, with the versions that the sender still has. `seen` is the sender's clock.
    pub(super) async fn next_up_to(
        &mut self,
        until: Option<&Bytes>,
        seen: &Clock,
    ) -> SiteResult<Option<(Bytes, Cell)>> {
        while (self.ahead.keys().next()).is_none_or(|first| *first > self.read_up_to)
            && let Some(frame) = self.reader.next().await?
        {
            let Some(DataFrame::Rows(rows)) =
                self.large_values.reassemble(DataFrame::decode(frame)?)?
            else {
                continue;
            };
            for (row, mut cell) in rows {
                self.read_up_to.clone_from(&row);
                cell.retain(|it| is_shared_between_sites(it) && seen.contains(it.dot));
                if cell.dots().any(|dot| !self.survivors.contains(dot)) {
                    self.ahead.entry(row).or_insert(cell);
                }
            }
        }
        let first = self.ahead.first_entry();
        let due = first.filter(|it| until.is_none_or(|until| it.key() <= until));
        Ok(due.map(|it| {
            let (row, mut cell) = it.remove_entry();
            cell.retain(|it| self.survivors.contains(it.dot) && seen.contains(it.dot));
            (row, cell)
        }))
    }
}
