//! Keeps the counter shares of steps apart from those of unfenced writes. See rule 3 (counters).
//!
//! A deletion records a share's total only because an increment that it has not seen may carry that total on. Steps are serial,
//! so only an unfenced write can do that. If such writes keep to shares of their own, a step need not record the others.
//!
//! The lowest bit of a version's stamp tells the two apart. Every release stores and sends it unchanged.

use super::*;

/// How a draft is ordered with the steps on its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fencing {
    /// A later step may miss the draft's writes.
    Unfenced,
    /// The draft is a step, but may have missed an increment of any share: one of an undecided step, or of an older release.
    BesideUnknownWrites,
    /// The draft is a step, and has seen every increment of the shares of steps.
    Serial,
}

/// Set in the stamps of a share to which unfenced writes may add, and of a range tombstone that is not
/// [`Fencing::Serial`].
const UNFENCED_BIT: u64 = 1;

fn is_marked_unfenced(version: &Version) -> bool {
    version.stamp.0 & UNFENCED_BIT != 0
}

fn range_tombstones(head: &Cell) -> impl Iterator<Item = &Version> {
    let versions = head.versions().iter();
    versions.filter(|it| matches!(it.payload, Payload::RangeTombstone(_)))
}

fn versions_of_share(cell: &Cell, share_id: Dot) -> impl Iterator<Item = &Version> {
    let versions = cell.versions().iter();
    versions.filter(move |it| counter_share_of(it).is_some_and(|(id, _)| id == share_id))
}

/// Returns whether there are `versions`, and only steps wrote them.
fn are_of_steps<'a>(versions: impl Iterator<Item = &'a Version>) -> bool {
    let mut versions = versions.peekable();
    versions.peek().is_some() && !versions.any(is_marked_unfenced)
}

/// Returns whether the range tombstones in `head` have deleted the last version of a share in the row `element`.
pub fn range_deletion_has_final_total(head: &Cell, element: &Cell, share_id: Dot) -> bool {
    are_of_steps(range_tombstones(head)) && are_of_steps(versions_of_share(element, share_id))
}

impl Fencing {
    /// Returns whether the draft may add to the share of which `version` is the latest.
    pub(super) fn may_extend(self, version: &Version) -> bool {
        self != Fencing::Unfenced || is_marked_unfenced(version)
    }
}

impl RowEdit<'_> {
    /// Marks the stamp of a new version. It inherits the mark of the one that it continues, so an actor needs at most two shares.
    #[inline]
    pub(super) fn marked_stamp(&self, stamp: Stamp, payload: &Payload) -> Stamp {
        let (fencing, before) = (self.context.fencing, &self.row.before);
        let is_marked = match payload {
            Payload::Share(share) => {
                let was_marked = |id| versions_of_share(before, id).any(is_marked_unfenced);
                fencing == Fencing::Unfenced || share.first.is_some_and(was_marked)
            }
            Payload::RangeTombstone(_) => {
                fencing != Fencing::Serial || range_tombstones(before).any(is_marked_unfenced)
            }
            _ => return stamp,
        };
        Stamp((stamp.0 & !UNFENCED_BIT) | u64::from(is_marked))
    }

    /// Returns whether the draft has read a share's last version, so that none can follow its deletion.
    pub(super) fn has_read_final_total(&self, share_id: Dot) -> bool {
        self.context.fencing == Fencing::Serial
            && are_of_steps(versions_of_share(&self.row.before, share_id))
    }
}
