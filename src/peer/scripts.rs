//! Messages about scripts: notices to all nodes, and the failover logs that only nodes of 0.2.0 send
//! ([`crate::replication::former_scripts`]).

use bytes::{BufMut, Bytes, BytesMut};

use super::parts::{put_all, put_quorum, read_all, read_quorum};
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes};
use crate::base::id::Db;
use crate::commands::core::session::Quorum;
use crate::commands::scripting::Notice;

/// A script whose commands are run one by one.
#[derive(Debug, Clone, PartialEq)]
pub struct FailoverLog {
    /// By which it is known. Its idempotent writes have the numbers behind it.
    pub number: u64,
    /// The client's database.
    pub db: Db,
    /// The client's quorums.
    pub quorum: Quorum,
    /// What the client called.
    pub args: Vec<Bytes>,
    /// See [`crate::commands::Session::caller`].
    pub caller: Option<Bytes>,
}

/// What is said of a failover log.
#[derive(Debug, Clone, PartialEq)]
pub enum FailoverUpdate {
    /// Finish this script if I end before it does. Its commands had these replies so far, encoded one behind the other.
    Made(FailoverLog, Bytes),
    /// These are the next ones.
    Heard(u64, Bytes),
    /// The script has ended.
    Done(u64),
    /// Do you still run it? Answers 1 or 0.
    Runs(u64),
}

pub(super) fn put_notice(notice: &Notice, out: &mut BytesMut) {
    match notice {
        Notice::ForgetScripts => out.put_u8(0),
        Notice::ReadFunctions => out.put_u8(1),
        Notice::End { function } => out.put_u8(2 + u8::from(*function)),
        Notice::Find(sha) => {
            out.put_u8(4);
            put_bytes(out, sha);
        }
    }
}

pub(super) fn read_notice(reader: &mut Reader) -> Decoded<Notice> {
    Ok(match reader.u8()? {
        0 => Notice::ForgetScripts,
        1 => Notice::ReadFunctions,
        2 => Notice::End { function: false },
        3 => Notice::End { function: true },
        4 => Notice::Find(reader.bytes()?),
        _ => return Err(DecodeError::Unknown("notice")),
    })
}

pub(super) fn put_failover_log(about: &FailoverUpdate, out: &mut BytesMut) {
    match about {
        FailoverUpdate::Made(
            FailoverLog {
                number,
                db,
                quorum,
                args,
                caller,
            },
            replies,
        ) => {
            out.put_u8(if caller.is_some() { 4 } else { 0 });
            out.put_u64(*number);
            out.put_u8(db.0);
            put_quorum(*quorum, out);
            put_all(out, args, |out, arg| put_bytes(out, arg));
            caller.iter().for_each(|caller| put_bytes(out, caller));
            put_bytes(out, replies);
        }
        FailoverUpdate::Heard(number, replies) => {
            out.put_u8(1);
            out.put_u64(*number);
            put_bytes(out, replies);
        }
        FailoverUpdate::Done(number) => {
            out.put_u8(2);
            out.put_u64(*number);
        }
        FailoverUpdate::Runs(number) => {
            out.put_u8(3);
            out.put_u64(*number);
        }
    }
}

pub(super) fn read_failover_log(reader: &mut Reader) -> Decoded<FailoverUpdate> {
    let about = reader.u8()?;
    let number = reader.u64()?;
    Ok(match about {
        0 | 4 => {
            let db = Db(reader.u8()?);
            let quorum = read_quorum(reader)?;
            let failover_log = FailoverLog {
                number,
                db,
                quorum,
                args: read_all(reader, Reader::bytes)?,
                caller: (about == 4).then(|| reader.bytes()).transpose()?,
            };
            FailoverUpdate::Made(failover_log, reader.bytes()?)
        }
        1 => FailoverUpdate::Heard(number, reader.bytes()?),
        2 => FailoverUpdate::Done(number),
        3 => FailoverUpdate::Runs(number),
        _ => return Err(DecodeError::Unknown("will")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::FEATURES;
    use crate::peer::Request;

    #[test]
    fn what_is_said_of_a_will_is_heard() {
        let args = ["EVAL", "return 1", "0"].map(Bytes::from).to_vec();
        let failover_log = FailoverLog {
            number: 7,
            db: Db(3),
            quorum: Quorum {
                write: Some(2),
                ..Quorum::PLAIN
            },
            args,
            caller: Some("0 5 c:1 eval app".into()),
        };
        let replies = Bytes::from("replies");
        let said = [
            FailoverUpdate::Made(failover_log, replies.clone()),
            FailoverUpdate::Heard(7, replies),
            FailoverUpdate::Done(7),
            FailoverUpdate::Runs(7),
        ];
        for about in said {
            let mut wire = BytesMut::new();
            Request::FailoverLog(about.clone()).put(FEATURES, &mut wire);
            assert!(
                matches!(Request::read(wire.freeze()).unwrap(), Request::FailoverLog(read) if read == about)
            );
        }
    }
}
