//! Whether a command may go on where a majority of its key's owners is out of reach. See rule 32 (decisions).
//!
//! The row of each write names one of these functions, or one of its own, in [`Spec::kind`](super::spec::Spec::kind).

use bytes::Bytes;

use super::call::{Call, int_as};
use super::spec::Handler;

/// How a command depends on the stored value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandKind {
    /// It returns what it finds, and changes at most an expiry.
    Reads,
    /// Its effect follows from its arguments, and merges with concurrent ones.
    Merges,
    /// Its effect merges with concurrent ones, but each side of a network partition would reply with a sum of its own.
    Counts,
    /// The stored value decides its effect, so two sides of a network partition would each decide for themselves.
    Decides,
}

impl Call<'_> {
    pub fn kind(&self) -> CommandKind {
        match (self.spec.kind, self.spec.in_step()) {
            (Some(kind), _) => kind(self),
            (None, Handler::Write(_)) => CommandKind::Decides,
            (None, _) => CommandKind::Reads,
        }
    }
}

pub fn reads(_: &Call) -> CommandKind {
    CommandKind::Reads
}

pub fn merges(_: &Call) -> CommandKind {
    CommandKind::Merges
}

pub(crate) fn counts(_: &Call) -> CommandKind {
    CommandKind::Counts
}

pub(crate) fn decides(_: &Call) -> CommandKind {
    CommandKind::Decides
}

/// The options with which a write that otherwise merges tests or returns the stored value.
const CONDITIONS: [&str; 13] = [
    "NX", "XX", "GT", "LT", "FNX", "FXX", "IFEQ", "IFNE", "IFDEQ", "IFDNE", "GET", "INCR",
    "NOCREATE",
];

/// For a write whose options begin at argument `FIRST`, and end with the arguments or before its fields or items.
pub(crate) fn by_options_from<const FIRST: usize>(call: &Call) -> CommandKind {
    let rest = call.args.iter().skip(FIRST);
    by_options(rest.take_while(|it| !is_among(it, &["FIELDS", "ITEMS"])))
}

/// For `ZADD` and `GEOADD`, whose options end before the first number.
pub(crate) fn by_leading_options(call: &Call) -> CommandKind {
    by_options(
        call.args
            .iter()
            .skip(2)
            .skip_while(|it| is_among(it, &["CH"]))
            .take(1),
    )
}

/// For `MSETEX`, whose options follow a counted number of pairs.
pub(crate) fn by_options_after_pairs(call: &Call) -> CommandKind {
    let pairs: usize = int_as(call.arg(1)).unwrap_or(0);
    by_options(
        call.args
            .iter()
            .skip(pairs.saturating_add(1).saturating_mul(2)),
    )
}

/// For a read that some of its options turn into a write.
pub(crate) fn reads_unless_it_stores(call: &Call) -> CommandKind {
    let mut options = call.args.iter().skip(2);
    if options.any(|it| is_among(it, &["STORE", "STOREDIST", "SET", "INCRBY"])) {
        CommandKind::Decides
    } else {
        CommandKind::Reads
    }
}

/// For `RESTORE`, which otherwise requires that the key is absent.
pub(crate) fn merges_if_it_replaces(call: &Call) -> CommandKind {
    merges_if(
        call.args
            .iter()
            .skip(4)
            .any(|it| is_among(it, &["REPLACE"])),
    )
}

pub(crate) fn merges_if(is_unconditional: bool) -> CommandKind {
    if is_unconditional {
        CommandKind::Merges
    } else {
        CommandKind::Decides
    }
}

fn by_options<'a>(mut options: impl Iterator<Item = &'a Bytes>) -> CommandKind {
    merges_if(!options.any(|it| is_among(it, &CONDITIONS)))
}

fn is_among(argument: &[u8], words: &[&str]) -> bool {
    words
        .iter()
        .any(|it| argument.eq_ignore_ascii_case(it.as_bytes()))
}
