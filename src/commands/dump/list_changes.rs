//! Generates Redis commands for a changed list, translating the rows' stable positions into list indexes.

use bytes::Bytes;

use super::changes::Changes;
use crate::patch::{CommandSink, PatchOutcome};
use redynamo_base::kind::Kind;
use redynamo_model::dirty::FormerRows;
use redynamo_model::key_reader::PAGE_ROWS;
use redynamo_model::{CollectionInfo, ElementRange, Fault, KeyReader, RowKey, View, VisibleRow};

/// A list position and its current element.
type Placed = (Bytes, Bytes);

pub(super) fn list_changes(
    view: &mut View,
    key: &[u8],
    held: CollectionInfo,
    former: &FormerRows,
    out: &mut Changes,
) -> Result<PatchOutcome, Fault> {
    let mut added = Vec::new();
    let mut rewritten = Vec::new();
    let mut removed = Vec::new();
    for (row, before) in former {
        let position = RowKey::element_of(row);
        let element = view
            .element(key, held, &position)?
            .map(|element| element.visible_value(view.now()));
        match (VisibleRow::from_versions(before.versions(), 0), element) {
            (None, Some(element)) => added.push((position, element)),
            (Some(_), Some(element)) => rewritten.push((position, element)),
            (Some(_), None) => removed.push(position),
            (None, None) => {}
        }
    }
    let Some((first, last)) = kept_ends(view, key, held, &added)? else {
        return Ok(PatchOutcome::Impossible);
    };
    let (left, right) = added.split_at(added.partition_point(|(position, _)| *position < first));
    if right.first().is_some_and(|(position, _)| *position < last) {
        return Ok(PatchOutcome::Impossible);
    }

    let popped_left = removed.extract_if(.., |position| *position < first).count();
    let popped_right = removed.extract_if(.., |position| *position > last).count();
    if popped_left + popped_right > 0 {
        let start = popped_left.to_string();
        let end = format!("-{}", popped_right + 1);
        out.command(&[b"LTRIM", key, start.as_bytes(), end.as_bytes()]);
    }
    left.iter()
        .rev()
        .for_each(|(_, element)| out.command(&[b"LPUSH", key, element]));
    right
        .iter()
        .for_each(|(_, element)| out.command(&[b"RPUSH", key, element]));
    if !removed.is_empty() {
        // Redis removes inner elements only by value, so first overwrite them with a unique marker.
        let mark = format!(
            "removed:{:016x}{:016x}",
            view.next_random(),
            view.next_random()
        );
        for (marked, position) in (0..).zip(&removed) {
            let index = view.rank_of_element(key, held, Kind::List.tag(), position)? + marked;
            out.command(&[b"LSET", key, index.to_string().as_bytes(), mark.as_bytes()]);
        }
        let count = removed.len().to_string();
        out.command(&[b"LREM", key, count.as_bytes(), mark.as_bytes()]);
    }
    for (position, element) in rewritten {
        let index = view.rank_of_element(key, held, Kind::List.tag(), &position)?;
        out.command(&[b"LSET", key, index.to_string().as_bytes(), &element]);
    }
    Ok(PatchOutcome::Written)
}

/// Returns the positions of the first and last list elements that the Redis replica already has.
fn kept_ends(
    view: &mut View,
    key: &[u8],
    held: CollectionInfo,
    added: &[Placed],
) -> Result<Option<(Bytes, Bytes)>, Fault> {
    let is_kept = |position: &Bytes| added.binary_search_by_key(&position, |it| &it.0).is_err();
    let limit = (added.len() + 1).min(PAGE_ROWS);
    let mut outermost = |backwards: bool| {
        let mut resume: Option<Bytes> = None;
        loop {
            let (page, next) = if backwards {
                view.read_element_page_rev(
                    key,
                    held,
                    ElementRange::new(b"", resume.as_deref()),
                    limit,
                )?
            } else {
                let from = resume.as_deref().unwrap_or_default();
                view.read_element_page(key, held, ElementRange::new(from, None), limit)?
            };
            let found = page.into_iter().map(|element| element.name).find(is_kept);
            if found.is_some() || next.is_none() {
                return Ok::<_, Fault>(found);
            }
            resume = next;
        }
    };
    Ok(outermost(false)?.zip(outermost(true)?))
}
