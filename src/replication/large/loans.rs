//! The bytes that this node keeps for peers to fetch.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::base::id::Region;
use crate::causality::Text;
use crate::causality::text::{Loan, TextError, TextSource, lay_over};

/// Most loans at once. Each may keep a deleted value on disk.
const MOST: usize = 4_096;

/// What is lent, by number.
#[derive(Default)]
pub(super) struct Loans(Mutex<BTreeMap<u64, Lent>>);

#[derive(Clone)]
pub(super) struct Lent {
    /// Whole or open.
    pub text: Text,
    /// The region in which fetching it counts as progress.
    pub region: Option<Region>,
    /// When it was lent, or last read.
    pub used: Instant,
}

impl Loans {
    /// None if too much is lent already.
    pub fn lend(&self, number: u64, text: Text, region: Option<Region>) -> Option<Loan> {
        let (len, used) = (text.len(), Instant::now());
        let mut all = self.0.lock();
        (all.len() < MOST).then(|| {
            all.insert(number, Lent { text, region, used });
            Loan { number, len }
        })
    }

    /// A loan that is about to be read.
    pub fn to_read(&self, number: u64) -> Option<Lent> {
        let mut all = self.0.lock();
        let lent = all.get_mut(&number)?;
        lent.used = Instant::now();
        Some(lent.clone())
    }

    pub fn used(&self, number: u64) -> Option<Instant> {
        self.0.lock().get(&number).map(|lent| lent.used)
    }

    /// Ends a loan, but remembers when it was last read. Answers the bytes, which may take long to free.
    pub fn end(&self, number: u64) -> Option<Text> {
        let mut all = self.0.lock();
        Some(std::mem::take(&mut all.get_mut(&number)?.text))
    }

    pub fn retain(&self, mut keep: impl FnMut(&Lent) -> bool) {
        let keep = |_: &u64, lent: &mut Lent| keep(lent);
        self.0.lock().retain(keep);
    }

    pub fn remove(&self, number: u64) -> Option<Lent> {
        self.0.lock().remove(&number)
    }
}

/// Pieces of memory as one text, without a copy.
struct Chain {
    /// Each with its offset.
    pieces: Vec<(usize, Bytes)>,
    len: usize,
}

/// The text of pieces one behind the other.
pub(super) fn chain(pieces: Vec<Bytes>) -> Text {
    let mut len = 0;
    let place = |piece: Bytes| {
        len += piece.len();
        (len - piece.len(), piece)
    };
    let pieces = pieces.into_iter().map(place).collect();
    Text::open(Arc::new(Chain { pieces, len }))
}

impl TextSource for Chain {
    fn size(&self) -> usize {
        self.len
    }

    fn read(&self, range: Range<usize>) -> Result<Bytes, TextError> {
        let ends_before = |(at, piece): &(usize, Bytes)| at + piece.len() <= range.start;
        let pieces = &self.pieces[self.pieces.partition_point(ends_before)..];
        if let Some((at, piece)) = pieces.first().filter(|(at, it)| range.end <= at + it.len()) {
            return Ok(piece.slice(range.start - at..range.end - at));
        }
        let mut out = vec![0; range.len()];
        for (at, piece) in pieces.iter().take_while(|(at, _)| *at < range.end) {
            lay_over(&mut out, range.start, (*at, piece));
        }
        Ok(out.into())
    }
}
