//! Tells which key a key that is not fetched yet will probably resemble: `job:8` will be much like `job:7`.
//!
//! A script that loops over jobs often fails on one that reads as absent, and an evaluation would then discover one job only.

use std::collections::BTreeMap;

use bytes::Bytes;

use redynamo_model::RowKey;

/// A word of this length is taken for an id even without a digit.
const LONG_WORD: usize = 16;

/// The head row of the first key that a step has discovered, for each pattern of names.
#[derive(Default)]
pub(super) struct Lookalikes(BTreeMap<Vec<u8>, Bytes>);

impl Lookalikes {
    /// Returns the first key whose name differs from this one's only in ids. That may be the key itself.
    pub(super) fn first_like(&mut self, head: &Bytes) -> Option<&Bytes> {
        let name = RowKey::decode(head.clone()).ok()?.key;
        Some(self.0.entry(without_ids(&name)).or_insert(head.clone()))
    }
}

fn without_ids(name: &[u8]) -> Vec<u8> {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    let is_id = |word: &[u8]| word.len() >= LONG_WORD || word.iter().any(u8::is_ascii_digit);
    let words = name.chunk_by(|one, next| is_in_word(one) == is_in_word(next));
    let words = words.flat_map(|word| if is_id(word) { b"0" } else { word });
    words.copied().collect()
}

/// Moves a row key or range bound from the key with the head row `from` to that with `to`.
pub(super) fn renamed(row: &[u8], from: &[u8], to: &[u8]) -> Option<Bytes> {
    let rest = row.strip_prefix(from.split_last()?.1)?;
    Some([to.split_last()?.1, rest].concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::id::Db;

    #[test]
    fn names_are_alike_if_they_differ_only_in_ids() {
        let (mut all, head) = (Lookalikes::default(), |it: &str| {
            RowKey::head(Db(0), it.as_bytes())
        });
        for (name, like) in [
            ("job:7", "job:7"),
            ("job:7:lock", "job:7:lock"),
            ("job:1234", "job:7"),
            ("job:9f1c-abcd", "job:7"),
            ("job:VStGXRZjdHiBmyTabcdef", "job:7"),
            ("job:8:lock", "job:7:lock"),
            ("job:8:logs", "job:8:logs"),
            ("job:counter", "job:counter"),
        ] {
            assert_eq!(all.first_like(&head(name)), Some(&head(like)), "{name}");
        }
    }
}
