//! Resumes a streamed reply that failed midway, using a second reply to the same command.
//!
//! The data may change between the failed reply and its retry. The retry is used only if it has the same length and begins with
//! the elements already sent, so the client never receives a mixture of two results.

use bytes::BytesMut;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use xxhash_rust::xxh3::Xxh3;

use super::{Long, More, ReadProgress, Reply};

/// The state needed to resume a streamed reply that fails midway: a future that obtains a second reply to the same command, and a
/// digest of the items already sent, which that reply must begin with.
pub(super) struct Resume {
    second: BoxFuture<'static, Option<Reply>>,
    pub(crate) sent: Prefix,
}

/// The count and digest of a reply's first elements, used to check that a retried reply begins with the elements already sent.
#[derive(Default)]
pub(super) struct Prefix {
    items: u64,
    hasher: Xxh3,
    scratch: BytesMut,
}

impl Prefix {
    pub(crate) fn add(&mut self, item: &Reply) {
        self.items += 1;
        if let Reply::Bulk(bytes) = item {
            self.hasher.update(&bytes.len().to_le_bytes());
            self.hasher.update(bytes);
        } else {
            self.scratch.clear();
            item.put(&mut self.scratch);
            self.hasher.update(&self.scratch);
        }
    }
}

impl Resume {
    pub(crate) fn new(second: BoxFuture<'static, Option<Reply>>) -> Box<Resume> {
        let sent = Prefix::default();
        Box::new(Resume { second, sent })
    }

    /// Returns a callback that continues an interrupted reply: it fetches the last `left` elements from a second run of the
    /// command. It yields `error` if that run fails or does not match the elements already sent.
    pub(crate) fn into_more(self, left: u64, error: Reply) -> More {
        let rest = self.rest(left).boxed().shared();
        Box::new(move || {
            let (rest, error) = (rest.clone(), error.clone());
            let part = async move { next_items(&rest.await?, u64::MAX).await };
            part.map(|part| part.unwrap_or_else(|| vec![error])).boxed()
        })
    }

    async fn rest(self, left: u64) -> Option<Long> {
        let Reply::Long(second) = self.second.await? else {
            return None;
        };
        let mut skipped = Prefix::default();
        while skipped.items < self.sent.items {
            let items = next_items(&second, self.sent.items - skipped.items).await?;
            items.iter().for_each(|item| skipped.add(item));
        }
        let is_alike = skipped.hasher.digest128() == self.sent.hasher.digest128();
        (is_alike && second.left() == left).then_some(second)
    }
}

/// Reads between one and `most` items, fetching another batch if necessary.
async fn next_items(long: &Long, most: u64) -> Option<Vec<Reply>> {
    let mut items = Vec::new();
    while items.is_empty() {
        let progress = long.read(|item, _| {
            items.push(item);
            (items.len() as u64) < most
        });
        match progress.ok()? {
            ReadProgress::Here(more) => long.bring(more.await),
            _ if items.is_empty() => return None,
            _ => {}
        }
    }
    Some(items)
}
