//! Why a node refuses a peer's request.
//!
//! A refusal is sent as text. The texts below are therefore part of the wire format.

use std::fmt::Display;

use redynamo_base::id::{Db, Partition, Region};

/// Why a peer's request was not executed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each text says what its variant means")]
pub enum PeerRefusal {
    #[error("stopping")]
    Stopping,
    #[error("you were removed from this cluster")]
    Removed,
    #[error("the request arrived after its deadline")]
    TooLate,
    #[error("a script holds these rows")]
    HeldByScript,
    #[error("this node does not know the command")]
    UnknownCommand,
    #[error("the replicated change is malformed")]
    NoDelta,
    #[error("too many changes are queued on the node")]
    TooManyChanges,
    #[error("too many requests are queued on the node")]
    TooManyRequests,
    #[error("the reply to the earlier attempt has expired")]
    AnswerForgotten,
    #[error("the node does not have the requested version")]
    DotMissing,
    #[error("the blocked client has lost its place in the queue")]
    PlaceLost,
    #[error("the node cannot serve ACL users")]
    NoUsers,
    #[error("invalid backup name")]
    BadBackupName,
    #[error("the node has discarded the requested reply")]
    ReplyNotKept,
    #[error("the large value is no longer available for transfer")]
    LoanEnded,
    #[error("the transferred data is malformed")]
    BadLoan,
    #[error("{0} does not exist here")]
    NoSuchRegion(Region),
    #[error("this node does not own {0}")]
    NotOwner(Region),
    /// The operation failed, or another version sent an unknown refusal. The text is for display only.
    #[error("{0}")]
    Failed(String),
}

impl PeerRefusal {
    const WITH_FIXED_TEXT: [PeerRefusal; 16] = [
        PeerRefusal::Stopping,
        PeerRefusal::Removed,
        PeerRefusal::TooLate,
        PeerRefusal::HeldByScript,
        PeerRefusal::UnknownCommand,
        PeerRefusal::NoDelta,
        PeerRefusal::TooManyChanges,
        PeerRefusal::TooManyRequests,
        PeerRefusal::AnswerForgotten,
        PeerRefusal::DotMissing,
        PeerRefusal::PlaceLost,
        PeerRefusal::NoUsers,
        PeerRefusal::BadBackupName,
        PeerRefusal::ReplyNotKept,
        PeerRefusal::LoanEnded,
        PeerRefusal::BadLoan,
    ];

    /// Wraps the error of a failed operation.
    pub fn failed(error: impl Display) -> PeerRefusal {
        PeerRefusal::Failed(error.to_string())
    }

    /// Returns the text that identifies this refusal on the wire. Released nodes send and expect exactly these texts.
    pub(super) fn wire_text(&self) -> String {
        let text = match self {
            PeerRefusal::TooLate => "it came when nobody waited for it any more",
            PeerRefusal::NoDelta => "that is no delta",
            PeerRefusal::TooManyChanges => "too many changes wait here",
            PeerRefusal::TooManyRequests => "too many requests wait here",
            PeerRefusal::AnswerForgotten => "that was too long ago",
            PeerRefusal::DotMissing => "not here",
            PeerRefusal::PlaceLost => "the place is lost",
            PeerRefusal::NoUsers => "no users here",
            PeerRefusal::BadBackupName => "that is no backup's name",
            PeerRefusal::ReplyNotKept => "this reply is not kept",
            PeerRefusal::LoanEnded => "it is not lent any more",
            PeerRefusal::BadLoan => "what was lent makes no sense",
            _ => return self.to_string(),
        };
        text.to_owned()
    }

    /// Parses a refusal from its text.
    pub(super) fn from_wire_text(text: String) -> PeerRefusal {
        let regions = text.split(' ').filter_map(parse_region);
        let regional =
            regions.flat_map(|it| [PeerRefusal::NoSuchRegion(it), PeerRefusal::NotOwner(it)]);
        let known = PeerRefusal::WITH_FIXED_TEXT
            .into_iter()
            .chain(regional)
            .find(|refusal| refusal.wire_text() == text);
        known.unwrap_or(PeerRefusal::Failed(text))
    }
}

/// Parses a region of the form `db3/p17`.
fn parse_region(word: &str) -> Option<Region> {
    let (db, partition) = word.strip_prefix("db")?.split_once("/p")?;
    Some(Region {
        db: Db(db.parse().ok()?),
        partition: Partition(partition.parse().ok()?),
    })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::Response;

    #[test]
    fn peer_refusals_are_encoded_as_in_earlier_releases() {
        let region = Region {
            db: Db(3),
            partition: Partition(17),
        };
        let others = [
            PeerRefusal::NoSuchRegion(region),
            PeerRefusal::NotOwner(region),
            PeerRefusal::failed("storage: db3/p17 is stopping"),
        ];
        let released = [
            "stopping",
            "you were removed from this cluster",
            "it came when nobody waited for it any more",
            "a script holds these rows",
            "this node does not know the command",
            "that is no delta",
            "too many changes wait here",
            "too many requests wait here",
            "that was too long ago",
            "not here",
            "the place is lost",
            "no users here",
            "that is no backup's name",
            "this reply is not kept",
            "it is not lent any more",
            "what was lent makes no sense",
            "db3/p17 does not exist here",
            "this node does not own db3/p17",
            "storage: db3/p17 is stopping",
        ];
        let all: Vec<PeerRefusal> = PeerRefusal::WITH_FIXED_TEXT
            .into_iter()
            .chain(others)
            .collect();
        assert_eq!(all.len(), released.len());
        for (refusal, text) in all.into_iter().zip(released) {
            let mut frame = BytesMut::new();
            Response::Refused(refusal.clone()).put(&mut frame);
            assert_eq!(frame, [&[5, text.len() as u8], text.as_bytes()].concat());
            let read = Response::read(frame.freeze());
            assert!(
                matches!(read, Ok(Response::Refused(it)) if it == refusal),
                "{text}"
            );
        }
    }
}
