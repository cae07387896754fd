//! Lines in which changes wait behind a large one, so that they still take effect in the order in which they came.
//!
//! Order is not needed for correctness. But a patch that overtakes its base makes its receiver fetch the whole value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::watch;

use crate::base::id::Region;
use crate::model::KeySet;

/// Most requests that wait in lines. Further deltas are refused, and syncs make up for them.
const MOST_IN_LINE: usize = 65_536;

/// What a line is for: a row of a region, or with an empty row the region itself.
type Line = (Region, Bytes);

/// The last turn of each line that anybody is in.
#[derive(Default)]
pub struct Lines {
    last: Mutex<BTreeMap<Line, Last>>,
    places: AtomicUsize,
}

/// The end of a line.
struct Last {
    ended: watch::Receiver<()>,
    /// Of a region's line: the keys that anybody has waited for since it was empty.
    keys: KeySet,
}

/// A place in some lines. Those behind it go on when it is dropped.
pub struct LinePlace {
    all: Arc<Lines>,
    lines: SmallVec<[Line; 1]>,
    ahead: SmallVec<[watch::Receiver<()>; 1]>,
    own: watch::Sender<()>,
}

impl Lines {
    pub fn is_full(&self) -> bool {
        self.places() >= MOST_IN_LINE
    }

    /// How many turns there are in all.
    fn places(&self) -> usize {
        self.places.load(Ordering::Relaxed)
    }

    /// Whether anybody is in the line of one of these rows.
    pub fn is_any_taken<'a>(
        &self,
        region: Region,
        mut rows: impl Iterator<Item = &'a Bytes>,
    ) -> bool {
        self.places() > 0 && rows.any(|row| self.last.lock().contains_key(&(region, row.clone())))
    }

    /// Whether a request for these keys would overtake one that is in the line of their region.
    pub fn has_waiting(&self, region: Region, keys: impl FnOnce() -> KeySet) -> bool {
        let overlaps = |last: &Last| last.keys.overlaps(&keys());
        self.places() > 0
            && self
                .last
                .lock()
                .get(&(region, Bytes::new()))
                .is_some_and(overlaps)
    }

    /// Joins the line of a region, for some of its keys.
    pub fn enter_region(self: &Arc<Self>, region: Region, keys: &KeySet) -> LinePlace {
        let place = self.enter(region, [Bytes::new()].into_iter());
        if let Some(last) = self.last.lock().get_mut(&(region, Bytes::new())) {
            last.keys.join(keys);
        }
        place
    }

    /// Joins several lines at one moment, so that no two turns wait for each other.
    pub fn enter(self: &Arc<Self>, region: Region, rows: impl Iterator<Item = Bytes>) -> LinePlace {
        let mut lines: SmallVec<[Line; 1]> = rows.map(|row| (region, row)).collect();
        lines.sort();
        lines.dedup();
        let (own, ended) = watch::channel(());
        let mut last = self.last.lock();
        let enter = |line: &Line| match last.get_mut(line) {
            Some(last) => Some(std::mem::replace(&mut last.ended, ended.clone())),
            None => {
                let (ended, keys) = (ended.clone(), KeySet::default());
                last.insert(line.clone(), Last { ended, keys });
                None
            }
        };
        let ahead = lines.iter().filter_map(enter).collect();
        self.places.fetch_add(1, Ordering::Relaxed);
        LinePlace {
            all: self.clone(),
            lines,
            ahead,
            own,
        }
    }
}

impl LinePlace {
    /// Waits for those ahead.
    pub async fn wait(&mut self) {
        while let Some(ahead) = self.ahead.last_mut() {
            // Nothing is ever sent: it ends when its turn is dropped.
            let _ = ahead.changed().await;
            self.ahead.pop();
        }
    }
}

impl Drop for LinePlace {
    fn drop(&mut self) {
        let (own, mut last) = (self.own.subscribe(), self.all.last.lock());
        for line in &self.lines {
            if last
                .get(line)
                .is_some_and(|last| last.ended.same_channel(&own))
            {
                last.remove(line);
            }
        }
        self.all.places.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::base::id::{Db, Partition};

    #[test]
    fn a_turn_waits_for_all_that_entered_any_of_its_lines_before() {
        let region = Region {
            db: Db(0),
            partition: Partition(0),
        };
        let lines = Arc::new(Lines::default());
        let enter = |rows: &[&'static str]| lines.enter(region, rows.iter().map(|it| (*it).into()));
        let is_due = |place: &mut LinePlace| place.wait().now_or_never().is_some();
        let (mut a, mut b, mut both) = (enter(&["a"]), enter(&["b"]), enter(&["b", "a", "b"]));
        assert!(is_due(&mut a) && is_due(&mut b) && !is_due(&mut both));
        drop(b);
        assert!(!is_due(&mut both));
        drop(a);
        assert!(is_due(&mut both) && lines.is_any_taken(region, [&"a".into()].into_iter()));
        drop(both);
        assert!(lines.last.lock().is_empty() && lines.places() == 0);
    }
}
