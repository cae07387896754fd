//! Messages about scripts: notices to all nodes, and the failover logs that only nodes of 0.2.0 send
//! ([`crate::replication::former_scripts`]).

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{Codec, messages, read_if};
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes};
use crate::base::id::Db;
use crate::commands::core::session::Quorum;
use crate::commands::scripting::Notice;

/// The record that a 0.2.0 node sends to a peer, so that the peer can finish a running script if the sender crashes.
#[derive(Debug, Clone, PartialEq)]
pub struct FailoverLog {
    /// The id of the failover log. The idempotency ids of the script's writes count up from this number.
    pub number: u64,
    /// The client's database.
    pub db: Db,
    /// The client's quorums.
    pub quorum: Quorum,
    /// The client's command and its arguments.
    pub args: Vec<Bytes>,
    /// The encoded identity of the client that called the script: see [`crate::commands::Session::caller`].
    pub caller: Option<Bytes>,
}

messages! {
    /// A message about a failover log: the record with which another node finishes a script if the 0.2.0 node that runs it
    /// crashes.
    #[derive(Debug, Clone, PartialEq)]
    pub enum FailoverUpdate: "will" {
        /// Appends the replies of a script's latest commands to the failover log with id `number`.
        1 => Replies(number: u64, replies: Bytes),
        /// The script has ended.
        2 => Done(number: u64),
        /// Asks whether the receiver is still running the script. The response is 1 or 0.
        3 => Runs(number: u64),
    }
    irregular(put_log, read_log) {
        /// Asks the receiver to finish the script if the sender fails. Includes the encoded replies of the commands so far.
        0 | 4 => Made(FailoverLog, Bytes),
    }
}

fn put_log(update: &FailoverUpdate, out: &mut BytesMut) {
    if let FailoverUpdate::Made(log, replies) = update {
        out.put_u8(if log.caller.is_some() { 4 } else { 0 });
        (log.number, log.db, log.quorum).put(out);
        log.args.put(out);
        log.caller.iter().for_each(|caller| caller.put(out));
        replies.put(out);
    }
}

fn read_log(number: u8, reader: &mut Reader) -> Decoded<FailoverUpdate> {
    let log = FailoverLog {
        number: Codec::read(reader)?,
        db: Codec::read(reader)?,
        quorum: Codec::read(reader)?,
        args: Codec::read(reader)?,
        caller: read_if(number == 4, reader)?,
    };
    Ok(FailoverUpdate::Made(log, reader.bytes()?))
}

impl Codec for Notice {
    fn put(&self, out: &mut BytesMut) {
        match self {
            Notice::ForgetScripts => out.put_u8(0),
            Notice::ReadFunctions => out.put_u8(1),
            Notice::End { function } => out.put_u8(2 + u8::from(*function)),
            Notice::Find(sha) => {
                out.put_u8(4);
                put_bytes(out, sha);
            }
        }
    }

    fn read(reader: &mut Reader) -> Decoded<Notice> {
        Ok(match reader.u8()? {
            0 => Notice::ForgetScripts,
            1 => Notice::ReadFunctions,
            2 => Notice::End { function: false },
            3 => Notice::End { function: true },
            4 => Notice::Find(reader.bytes()?),
            _ => return Err(DecodeError::Unknown("notice")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::FEATURES;
    use crate::peer::{CommandRequest, Request};

    #[test]
    fn failover_log_updates_round_trip() {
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
            FailoverUpdate::Replies(7, replies),
            FailoverUpdate::Done(7),
            FailoverUpdate::Runs(7),
        ];
        for about in said {
            let mut wire = BytesMut::new();
            Request::Command(CommandRequest::FailoverLog(about.clone())).put(FEATURES, &mut wire);
            assert!(
                matches!(Request::read(wire.freeze()).unwrap(), Request::Command(CommandRequest::FailoverLog(read)) if read == about)
            );
        }
    }
}
