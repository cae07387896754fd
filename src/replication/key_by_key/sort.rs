//! `SORT` with patterns or across partitions. Reads the elements, then the keys that the patterns refer to in batches, each at
//! its coordinator. One command writes the `STORE` result. The whole is not atomic.

use bytes::Bytes;
use futures_util::future::join_all;

use super::{Fallback, encode_element};
use crate::base::id::ActorId;
use crate::base::kind::Kind;
use crate::causality::{Dot, Position};
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::commands::generic::sort::{Pattern, Sort};
use crate::memory::{Growth, HEADROOM};
use crate::replication::Finished;
use crate::resp::Reply;

/// The number of keys read concurrently.
const AT_ONCE: usize = 512;
/// The memory overhead of each element or looked-up value until the reply is built.
const SORTED_BYTES: usize = 128;

impl Fallback<'_> {
    pub(super) async fn sort(self) -> Result<Finished, Finished> {
        let call = self.task.call();
        let key = call.arg(1);
        let sort = Sort::parse(&call)?;
        let kind = match self.plain("TYPE", [key.clone()]).await?.reply {
            Reply::Simple(name) => Kind::named(&name),
            _ => None,
        };
        let read = self
            .plain("SORT_RO", [key.clone(), "BY".into(), "nosort".into()])
            .await?;
        let elements = texts(read.reply);
        let mut growth = HEADROOM.growth();
        growth.keep(elements.len() * (2 + sort.gets.len()) * SORTED_BYTES)?;
        let weights = match sort.weighed_by() {
            Some(pattern) => {
                let keys = elements
                    .iter()
                    .map(|element| pattern.key_of(element))
                    .collect();
                Some(self.named(keys, &mut growth).await?)
            }
            None => None,
        };
        let elements = sort.arrange(kind, elements, weights)?;
        let gets = || {
            sort.gets
                .iter()
                .filter(|get| matches!(get, Pattern::Key { .. }))
        };
        let keys = elements
            .iter()
            .flat_map(|element| gets().map(|get| get.key_of(element)))
            .collect();
        let found = self.named(keys, &mut growth).await?;
        let shown = sort.show(&elements, found);
        match &sort.store {
            None => Ok(Reply::array(shown.into_iter().map(Reply::bulk_or_nil)).into()),
            Some(target) => {
                self.store_list(target, shown.into_iter().map(Option::unwrap_or_default))
                    .await
            }
        }
    }

    /// Reads the strings or hash fields that patterns refer to; `None` for each missing one.
    async fn named(
        self,
        keys: Vec<Option<(Bytes, Option<Bytes>)>>,
        growth: &mut Growth,
    ) -> Result<Vec<Option<Bytes>>, Finished> {
        let mut found = Vec::with_capacity(keys.len());
        for some in keys.chunks(AT_ONCE) {
            let asked = some.iter().cloned().map(|named| async move {
                let read = match named {
                    None => return Ok(None),
                    Some((key, None)) => self.plain("GET", [key]).await,
                    Some((key, Some(field))) => self.plain("HGET", [key, field]).await,
                };
                match read.map(|done| done.reply) {
                    Ok(Reply::Bulk(text)) => Ok(Some(text)),
                    Err(failed)
                        if failed.outcome != CommandOutcome::NotDone(Obstacle::Rejected) =>
                    {
                        Err(failed)
                    }
                    // A key of the wrong type counts as missing.
                    _ => Ok(None),
                }
            });
            let texts = join_all(asked).await.into_iter();
            let texts = texts.collect::<Result<Vec<_>, _>>()?;
            growth.keep(texts.iter().flatten().map(Bytes::len).sum())?;
            found.extend(texts);
        }
        Ok(found)
    }

    /// Overwrites `target` with a list.
    async fn store_list(
        self,
        target: &Bytes,
        elements: impl Iterator<Item = Bytes>,
    ) -> Result<Finished, Finished> {
        let mut last = None;
        let mut exported_elements = Vec::new();
        for (element, counter) in elements.zip(1..) {
            // No node issues dots of actor 0, so later pushes cannot collide with these positions.
            let position = Position::between(last.as_ref(), None, Dot::new(ActorId(0), counter));
            exported_elements.push(encode_element(Kind::List, position.encode(), element));
            last = Some(position);
        }
        self.store_rows(target, exported_elements.into_iter()).await
    }
}

fn texts(reply: Reply) -> Vec<Bytes> {
    let Reply::Array(items) = reply else {
        return Vec::new();
    };
    let text = |item| match item {
        Reply::Bulk(text) => Some(text),
        _ => None,
    };
    items.into_iter().filter_map(text).collect()
}
