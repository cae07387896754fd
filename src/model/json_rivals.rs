//! Keeps JSON arrays and objects that were written whole and concurrently from mixing. See rule 33 (whole values).
//!
//! Such a write marks the container's row, and changes inside the container keep that version. So two marked versions in one row
//! are *rivals*. The later one wins. What the other's actor has written inside the container since is hidden.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use redynamo_base::codec::split_varint;
use redynamo_base::id::ActorId;
use redynamo_causality::{Cell, Dot, ListPosition, Version};

/// The first byte of a step in a row's name. `commands/json/stored_form.rs` describes the rows.
pub const MEMBER: u8 = 1;
pub const ELEMENT: u8 = 2;

/// The byte that follows the record of an array or object that was written whole. Earlier releases ignore it.
pub const WRITTEN_WHOLE: u8 = b'w';

/// Returns the ordinal and type at the start of a container's record, and what follows the record.
fn split_container(record: &[u8]) -> Option<((u64, u8), &[u8])> {
    match split_varint(record)? {
        (ordinal, [b'[', rest @ ..]) => Some(((ordinal, b'['), rest)),
        (ordinal, [b'{', rest @ ..]) => Some(((ordinal, b'{'), split_varint(rest)?.1)),
        _ => None,
    }
}

/// Returns the ordinal and type of the container that `version` wrote whole.
fn whole_container(version: &Version) -> Option<(u64, u8)> {
    let (container, rest) = split_container(version.payload.value_data()?.inline_bytes())?;
    (rest == [WRITTEN_WHOLE]).then_some(container)
}

/// Returns whether `version` is the whole write of the container that `record` describes.
pub fn is_origin_of(version: &Version, record: &[u8]) -> bool {
    whole_container(version).is_some_and(|it| Some(it) == split_container(record).map(|it| it.0))
}

/// Returns whether a row holds different concurrent values. The versions of one container are no such values.
pub fn has_siblings(cell: &Cell) -> bool {
    let records = cell.value_data().map(|it| it.inline_bytes());
    let mut values = records.map(|it| split_container(it).map(|it| it.0).ok_or(it));
    let differ = values
        .next()
        .is_some_and(|first| values.any(|other| other != first));
    differ || cell.versions().iter().filter_map(whole_container).count() > 1
}

/// The writes that have lost to a rival at a JSON value or around it. Nearly always there are none.
#[derive(Debug, Clone, Default)]
pub struct LostWrites {
    dots: Vec<Range<Dot>>,
    /// The actor whose writes win instead of the latest, to show a sibling.
    favourite: Option<ActorId>,
}

impl LostWrites {
    pub fn favouring(actor: ActorId) -> LostWrites {
        LostWrites {
            dots: Vec::new(),
            favourite: Some(actor),
        }
    }

    /// Returns whether rows read the same with this as without.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.dots.is_empty() && self.favourite.is_none()
    }

    pub fn contains(&self, dot: Dot) -> bool {
        self.dots.iter().any(|lost| lost.contains(&dot))
    }

    pub fn actors(&self) -> impl Iterator<Item = ActorId> {
        self.dots.iter().map(|lost| lost.start.actor)
    }

    /// Descends to the value whose row is `cell`, and adds the writes that lose there.
    pub fn enter(&mut self, cell: &Cell) {
        let whole = cell
            .versions()
            .iter()
            .filter(|it| whole_container(it).is_some());
        if whole.clone().nth(1).is_none() {
            return;
        }
        let rivals = Vec::from_iter(whole.filter(|it| !self.contains(it.dot)));
        let favoured = rivals
            .iter()
            .find(|it| Some(it.dot.actor) == self.favourite);
        let Some(winner) = favoured.or(rivals.iter().max_by_key(|it| (it.stamp, it.dot))) else {
            return;
        };
        for loser in rivals.iter().filter(|it| it.dot != winner.dot) {
            self.dots
                .push(loser.dot..Dot::new(loser.dot.actor, u64::MAX));
        }
        // An actor that has dropped its copy can be its own rival.
        self.end_before(winner.dot);
    }

    /// Exempts `dot` and the dots that follow it.
    #[inline]
    pub fn end_before(&mut self, dot: Dot) {
        for lost in self.dots.iter_mut().filter(|it| it.contains(&dot)) {
            lost.end = dot;
        }
    }

    /// Removes the lost versions from a copy of a row.
    pub fn hide_in(&self, cell: &mut Arc<Cell>) {
        if cell.dots().any(|dot| self.contains(dot)) {
            Arc::make_mut(cell).retain(|version| !self.contains(version.dot));
        }
    }
}

/// Returns the row names of the containers around the value `name`, from the root down.
pub(crate) fn ancestor_names(name: &[u8]) -> Vec<Bytes> {
    let (mut names, mut at) = (Vec::new(), 1);
    while let Some((kind, step)) = name.get(at..).and_then(<[u8]>::split_first) {
        names.push([&[names.len() as u8], &name[1..at]].concat().into());
        let ends = |len: &usize| match *kind {
            MEMBER => step[*len] == 0xff,
            _ => step[*len] == 0 && ListPosition::decode(&step[..*len]).is_some(),
        };
        at += 2 + (0..step.len()).find(ends).unwrap_or(step.len());
    }
    names
}
