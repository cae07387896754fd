//! Streamed replies, for results that are too large to hold in memory.
//!
//! A [`Long`] provides its element count, which is sent first, and reads the elements as the connection can take them. A
//! transaction or script that needs the full reply calls [`Long::whole`]. Elements on another node arrive in
//! [parts](Long::elsewhere). This module does not depend on data types, threads or sockets.
//!
//! A collection is read from a snapshot, without its region's lock. Since the count is sent first, a failed read must
//! close the connection, unless the reply can be [resumed](Long::resume_from).
//! XREADGROUP is never streamed: it writes a row for each entry.

mod resume;

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use self::resume::Resume;
use super::encode::{Protocol, encode, encode_head, encode_pair};
use super::reply::Reply;
use redynamo_base::memory::{HEADROOM, NoHeadroom};

/// The kind of aggregate that a reply's elements form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyShape {
    Array,
    Set,
    /// Elements alternate between key and value.
    Map,
    /// Every two elements form a pair. The reply is an array of pairs in RESP3, and a flat array in RESP2.
    Pairs,
    /// A map in RESP3, an array of pairs in RESP2.
    Named,
    /// The elements are chunks of one bulk string, and the count is in bytes.
    Bulk,
}

/// A streamed reply. Clones share one stream, which can be consumed only once.
#[derive(Clone)]
pub struct Long {
    shape: ReplyShape,
    rest: Arc<Mutex<Rest>>,
}

struct Rest {
    /// Computes the element count on first use.
    count: Option<Box<dyn FnOnce() -> u64 + Send>>,
    left: u64,
    items: Items,
    /// Fetches the next batch of elements when the buffered ones are used up.
    more: Option<More>,
    resume: Option<Box<Resume>>,
}

/// The elements in order. An error element means that the rest cannot be read.
type Items = Box<dyn Iterator<Item = Reply> + Send>;

/// Fetches the next non-empty batch of elements.
type More = Box<dyn FnMut() -> BoxFuture<'static, Vec<Reply>> + Send>;

/// Why reading a streamed reply stopped.
pub enum ReadProgress {
    /// The consumer stopped before the end of the reply.
    Enough,
    /// The reply was read to its end.
    All,
    /// More elements must be fetched from another node. Await this future, and pass its result to [`Long::bring`].
    Here(BoxFuture<'static, Vec<Reply>>),
}

/// A reply ended short of the count in its header, so the connection must be closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a reply was interrupted: {0}")]
pub struct ReplyInterrupted(pub String);

impl ReplyShape {
    /// Appends the header for `count` items.
    pub fn put_head(self, count: u64, protocol: Protocol, out: &mut BytesMut) {
        encode_head(self, count, protocol, out);
    }

    /// Encodes an item. `left` is the remaining count, including this item.
    pub fn put_item(self, item: &Reply, left: u64, protocol: Protocol, out: &mut BytesMut) {
        if let (ReplyShape::Bulk, Reply::Bulk(piece)) = (self, item) {
            out.extend_from_slice(piece);
            let is_last = left == piece.len() as u64;
            return out.extend_from_slice(if is_last { b"\r\n" } else { b"" });
        }
        if left.is_multiple_of(2) {
            encode_pair(self, protocol, out);
        }
        encode(item, protocol, out);
    }

    /// Builds an in-memory reply of this shape from `items`.
    pub fn reply(self, items: Vec<Reply>) -> Reply {
        match self {
            ReplyShape::Array => Reply::Array(items),
            ReplyShape::Set => Reply::Set(items),
            ReplyShape::Map => Reply::Map(paired(items)),
            ReplyShape::Pairs => Reply::Pairs(paired(items)),
            ReplyShape::Named => Reply::Named(paired(items)),
            ReplyShape::Bulk => {
                let size = items.iter().map(|item| self.size_of(item)).sum::<u64>();
                let mut all = Vec::with_capacity(size as usize);
                for item in items {
                    if let Reply::Bulk(piece) = item {
                        all.extend_from_slice(&piece);
                    }
                }
                Reply::bulk(all)
            }
        }
    }

    /// Returns how much of the length in the reply's header an item accounts for: its bytes for a bulk string chunk, and
    /// otherwise 1.
    fn size_of(self, item: &Reply) -> u64 {
        match (self, item) {
            (ReplyShape::Bulk, Reply::Bulk(piece)) => piece.len() as u64,
            _ => 1,
        }
    }
}

fn paired(items: Vec<Reply>) -> Vec<(Reply, Reply)> {
    let mut items = items.into_iter();
    std::iter::from_fn(|| items.next().zip(items.next())).collect()
}

impl Long {
    /// Returns a reply of `count` items; a pair counts as two.
    pub fn new(
        shape: ReplyShape,
        count: u64,
        items: impl Iterator<Item = Reply> + Send + 'static,
    ) -> Long {
        Long::counted(shape, move || count, items)
    }

    /// Returns a bulk string that is written a piece at a time.
    pub fn of_bytes(bytes: Bytes, piece: usize) -> Long {
        let len = bytes.len();
        let pieces = (0..len).step_by(piece);
        let pieces = pieces.map(move |at| Reply::Bulk(bytes.slice(at..len.min(at + piece))));
        Long::new(ReplyShape::Bulk, len as u64, pieces)
    }

    /// Returns a reply whose items are not counted yet: `count` is called when the reply is written.
    pub fn counted(
        shape: ReplyShape,
        count: impl FnOnce() -> u64 + Send + 'static,
        items: impl Iterator<Item = Reply> + Send + 'static,
    ) -> Long {
        let rest = Rest {
            count: Some(Box::new(count)),
            left: 0,
            items: Box::new(items),
            more: None,
            resume: None,
        };
        Long::over(shape, rest)
    }

    /// Creates a reply of `count` items that starts with `first` and fetches the rest with `more`.
    pub fn elsewhere(
        shape: ReplyShape,
        count: u64,
        first: Vec<Reply>,
        more: impl FnMut() -> BoxFuture<'static, Vec<Reply>> + Send + 'static,
    ) -> Long {
        let rest = Rest {
            count: None,
            left: count,
            items: Box::new(first.into_iter()),
            more: Some(Box::new(more)),
            resume: None,
        };
        Long::over(shape, rest)
    }

    fn over(shape: ReplyShape, rest: Rest) -> Long {
        let rest = Arc::new(Mutex::new(rest));
        Long { shape, rest }
    }

    pub fn shape(&self) -> ReplyShape {
        self.shape
    }

    /// Sets a fallback for this streamed reply. If an element cannot be read, the remaining elements are taken from `second`,
    /// another node's reply to the same command.
    pub fn resume_from(&self, second: BoxFuture<'static, Option<Reply>>) {
        self.rest.lock().resume = Some(Resume::new(second));
    }

    /// Returns whether some elements must be fetched from another node.
    pub fn is_elsewhere(&self) -> bool {
        self.rest.lock().more.is_some()
    }

    /// Returns the number of unread elements. Counting them may take as long as reading them.
    pub fn left(&self) -> u64 {
        let mut rest = self.rest.lock();
        if let Some(count) = rest.count.take() {
            rest.left = count();
        }
        rest.left
    }

    /// Collects a reply whose elements are all local. Returns an error reply if they cannot be read or do not fit in memory.
    pub fn whole(&self) -> Reply {
        let mut rest = self.rest.lock();
        let (mut items, mut growth) = (Vec::new(), HEADROOM.growth());
        for item in rest.items.by_ref() {
            if item.is_error() {
                return item;
            }
            if let Err(refused) = growth.keep(item.memory()) {
                return refused.into();
            }
            items.push(item);
        }
        self.shape.reply(items)
    }

    /// Collects the whole reply, fetching remote elements.
    pub async fn gathered(&self) -> Reply {
        let (mut items, mut growth) = (Vec::new(), HEADROOM.growth());
        loop {
            let mut kept = Ok(());
            let read = self.read(|item, _| {
                kept = growth.keep(item.memory());
                items.push(item);
                kept.is_ok()
            });
            match read {
                _ if kept.is_err() => return NoHeadroom.into(),
                Ok(ReadProgress::Here(more)) => self.bring(more.await),
                Ok(_) => return self.shape.reply(items),
                Err(broken) => return Reply::error(format!("ERR {broken}")),
            }
        }
    }

    /// Passes elements to `take` until it returns false. `take` also receives the remaining count, including the current element.
    ///
    /// # Errors
    /// Fails if fewer elements can be read than the header declared.
    pub fn read(
        &self,
        mut take: impl FnMut(Reply, u64) -> bool,
    ) -> Result<ReadProgress, ReplyInterrupted> {
        let mut left = self.left();
        let mut rest = self.rest.lock();
        while left > 0 {
            match (rest.items.next(), &mut rest.more) {
                (Some(Reply::Error(why)), _) => {
                    let Some(resume) = rest.resume.take() else {
                        return Err(ReplyInterrupted(String::from_utf8_lossy(&why).into_owned()));
                    };
                    rest.items = Box::new(std::iter::empty());
                    rest.more = Some(resume.into_more(left, Reply::Error(why)));
                }
                (Some(item), _) => {
                    let Some(after) = left.checked_sub(self.shape.size_of(&item)) else {
                        return Err(ReplyInterrupted(
                            "the reply is longer than announced in its header".into(),
                        ));
                    };
                    if let Some(resume) = &mut rest.resume {
                        resume.sent.add(&item);
                    }
                    let wanted = take(item, left);
                    left = after;
                    rest.left = left;
                    if !wanted && left > 0 {
                        return Ok(ReadProgress::Enough);
                    }
                }
                (None, Some(more)) => return Ok(ReadProgress::Here(more())),
                (None, None) => {
                    return Err(ReplyInterrupted(format!("{left} elements are missing")));
                }
            }
        }
        Ok(ReadProgress::All)
    }

    /// Supplies the next elements. An empty list means that there are no more.
    pub fn bring(&self, more: Vec<Reply>) {
        let mut rest = self.rest.lock();
        if more.is_empty() {
            rest.more = None;
        }
        rest.items = Box::new(more.into_iter());
    }
}

impl PartialEq for Long {
    fn eq(&self, other: &Long) -> bool {
        Arc::ptr_eq(&self.rest, &other.rest)
    }
}

impl fmt::Debug for Long {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Long")
            .field("shape", &self.shape)
            .field("left", &self.rest.lock().left)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::super::encode;
    use super::*;

    fn numbers(shape: ReplyShape, count: u64, there: i64) -> Long {
        Long::new(shape, count, (0..there).map(Reply::Int))
    }

    /// Creates a streamed reply that announces `count` items and yields the numbers `0..there`. The first three are buffered; the
    /// rest are fetched three at a time, as if from another node.
    fn numbers_elsewhere(shape: ReplyShape, count: u64, there: i64) -> Long {
        let part = move |from: i64| {
            (from..there.min(from + 3))
                .map(Reply::Int)
                .collect::<Vec<_>>()
        };
        let mut from = 0;
        Long::elsewhere(shape, count, part(0), move || {
            from += 3;
            futures_util::future::ready(part(from)).boxed()
        })
    }

    fn written(long: &Long, protocol: Protocol) -> Result<BytesMut, ReplyInterrupted> {
        let mut out = BytesMut::new();
        long.shape.put_head(long.left(), protocol, &mut out);
        loop {
            let mut taken = 0;
            let read = long.read(|item, left| {
                long.shape.put_item(&item, left, protocol, &mut out);
                taken += 1;
                taken < 7
            });
            match read? {
                ReadProgress::Enough => assert_eq!(taken, 7),
                ReadProgress::All => return Ok(out),
                ReadProgress::Here(more) => long.bring(more.now_or_never().unwrap()),
            }
        }
    }

    #[test]
    fn local_and_remote_streamed_replies_encode_like_buffered_replies() {
        for shape in [
            ReplyShape::Array,
            ReplyShape::Set,
            ReplyShape::Map,
            ReplyShape::Pairs,
            ReplyShape::Named,
        ] {
            for protocol in [Protocol::Resp2, Protocol::Resp3] {
                let mut whole = BytesMut::new();
                encode(&numbers(shape, 1_000, 1_000).whole(), protocol, &mut whole);
                assert_eq!(
                    written(&numbers(shape, 1_000, 1_000), protocol).unwrap(),
                    whole
                );
                assert_eq!(
                    written(&numbers_elsewhere(shape, 1_000, 1_000), protocol).unwrap(),
                    whole
                );
            }
        }
        let gathered = numbers_elsewhere(ReplyShape::Map, 10, 10)
            .gathered()
            .now_or_never();
        assert_eq!(gathered, Some(numbers(ReplyShape::Map, 10, 10).whole()));
    }

    #[test]
    fn a_streamed_reply_with_missing_elements_fails() {
        assert!(written(&numbers(ReplyShape::Array, 3, 2), Protocol::Resp2).is_err());
        assert!(written(&numbers_elsewhere(ReplyShape::Array, 9, 8), Protocol::Resp2).is_err());
        assert!(
            numbers_elsewhere(ReplyShape::Array, 9, 6)
                .gathered()
                .now_or_never()
                .unwrap()
                .is_error()
        );
        let failed = Long::new(
            ReplyShape::Array,
            1,
            std::iter::once(Reply::error("ERR gone")),
        );
        assert!(written(&failed, Protocol::Resp2).is_err());
        let failed = Long::new(
            ReplyShape::Array,
            1,
            std::iter::once(Reply::error("ERR gone")),
        );
        assert_eq!(failed.whole(), Reply::error("ERR gone"));
    }
}
