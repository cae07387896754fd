//! Requests as bytes.
//!
//! Request 9 and response 10, which compared whole leaves, are retired: their numbers are never reused.
//!
//! A node of 0.2.0 that has no record of its peer leaves out what needs a feature bit: the outlook of a ping, the last fields
//! of a delta. These shorter forms are still read.

mod response;

use bytes::{BufMut, Bytes, BytesMut};

use super::awaited::Awaited;
use super::batch::{APPLY, Acknowledgement, ChangeBatch};
use super::export::FeedStep;
use super::idempotency::{put_idempotency_id, read_idempotency_id};
use super::key_ranges::{
    put_described, put_found, put_held, read_described, read_found, read_held,
};
use super::message::{Leased, Request, Response};
use super::news::{put_listening, put_news, read_listening, read_news};
use super::parts::{
    put_all, put_delta, put_option, put_quorum, put_snapshot, put_term, put_terms, read_all,
    read_claim, read_delta, read_kind, read_option, read_quorum, read_shape, read_snapshot,
    read_term,
};
use super::question::{RowQuestion, put_question, put_row_answer, read_row_answer};
use super::refusal::PeerRefusal;
use super::scripts::{put_failover_log, put_notice, read_failover_log, read_notice};
use super::step_messages::StepOptions;
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes};
use crate::base::id::{Db, NodeId, Partition, Region};
use crate::base::wire::Wire;
use crate::causality::dot::{put_dots, read_dots};
use crate::causality::text::Loan;
use crate::causality::{Clock, Dot};
use crate::cluster::{Digest, Health, Membership, Outlook};
use crate::commands::acl::UserRecord;
use crate::commands::core::outcome::CommandOutcome;
use crate::model::KeySet;
use crate::model::delta::{put_region, read_region};
use crate::replica::Tally;
use crate::resp::Reply;
use crate::storage::backup::FramePosition;

/// Most bytes of a loan that are handed out at once.
const MAX_PART_BYTES: usize = 4 << 20;

/// Flags of [`Request::Compare`]. Without the second, 0.2.0 does not say in which key range its answer ended.
const CATCH_UP: u8 = 1;
const NAME_THE_END: u8 = 2;

impl Request {
    /// Appends number and content, for a peer that has these [features](crate::cluster::FEATURES). All supported versions
    /// have the same ones today.
    pub fn put(&self, _features: u64, out: &mut BytesMut) {
        match self {
            Request::Ping {
                digest,
                health,
                sees_you,
                outlook,
                leases,
            } => {
                out.put_u8(1);
                digest.put(out);
                health.put(out);
                out.put_u8((*sees_you).into());
                if let Some(outlook) = outlook {
                    outlook.put(out);
                    if !leases.is_empty() {
                        put_terms(out, leases);
                    }
                }
            }
            Request::Members(members) => {
                out.put_u8(2);
                members.put(out);
            }
            Request::FailoverLog(about) => {
                out.put_u8(42);
                put_failover_log(about, out);
            }
            Request::IdempotencyId(number) => {
                out.put_u8(41);
                out.put_u64(*number);
            }
            Request::Execute { .. } => put_execute(self, out, |out, arg| put_bytes(out, arg)),
            Request::Apply {
                delta,
                term,
                conditional,
                exact,
            } => {
                out.put_u8(APPLY);
                put_option(out, term.as_ref(), put_term);
                out.put_u8(u8::from(*conditional) | u8::from(*exact) << 1);
                put_delta(delta, out);
            }
            Request::Changes(batch) => {
                out.put_u8(54);
                put_bytes(out, &batch.0);
            }
            Request::Delayed(number) => {
                out.put_u8(55);
                out.put_u64(*number);
            }
            Request::Row { region, row, dots } => {
                out.put_u8(5);
                put_question(out, *region, row, dots);
            }
            Request::Rows(questions) => {
                out.put_u8(56);
                put_all(out, questions, |out, it| {
                    put_question(out, it.region, &it.row, &it.dots)
                });
            }
            Request::Roots(partitions) => {
                out.put_u8(6);
                put_all(out, partitions, |out, partition| out.put_u16(partition.0));
            }
            Request::Snapshot(region) => {
                out.put_u8(7);
                put_region(*region, out);
            }
            Request::Leaves { region, branches } => {
                out.put_u8(8);
                put_region(*region, out);
                put_bytes(out, branches);
            }
            Request::Compare {
                region,
                key_ranges,
                catch_up,
            } => {
                out.put_u8(40);
                put_region(*region, out);
                put_described(out, key_ranges);
                out.put_u8(if *catch_up { CATCH_UP } else { 0 } | NAME_THE_END);
            }
            Request::Held {
                region,
                leaves,
                from,
                due,
            } => {
                out.put_u8(45);
                put_region(*region, out);
                let leaves: Vec<u16> = leaves.iter().copied().collect();
                put_all(out, &leaves, |out, leaf| out.put_u16(*leaf));
                put_bytes(out, from);
                due.put(out);
            }
            Request::BackupCatalog(name) => {
                out.put_u8(60);
                put_bytes(out, name.as_bytes());
            }
            Request::Backup {
                name,
                number,
                place,
            } => {
                out.put_u8(47);
                put_bytes(out, name.as_bytes());
                out.put_u32(*number);
                put_place(out, place);
            }
            Request::Incarnation(region) => {
                out.put_u8(10);
                put_region(*region, out);
            }
            Request::Scan {
                region,
                from,
                count,
                of,
            } => {
                out.put_u8(11);
                put_region(*region, out);
                out.put_u64(*from);
                out.put_u32(*count);
                out.put_u8(of.map_or(u8::MAX, |kind| kind as u8));
            }
            Request::Tally(regions) => {
                out.put_u8(12);
                put_all(out, regions, |out, region| put_region(*region, out));
            }
            Request::Clear { regions, until_ms } => {
                out.put_u8(if until_ms.is_some() { 44 } else { 13 });
                until_ms.iter().for_each(|until_ms| out.put_u64(*until_ms));
                put_all(out, regions, |out, region| put_region(*region, out));
            }
            Request::Has {
                region,
                dot,
                synced,
            } => {
                out.put_u8(14);
                put_region(*region, out);
                dot.put(out);
                out.put_u8((*synced).into());
            }
            Request::Keep {
                owner,
                delta,
                conditional,
            } => {
                out.put_u8(15);
                out.put_u64(owner.0);
                out.put_u8((*conditional).into());
                put_delta(delta, out);
            }
            Request::Claim(terms) => {
                out.put_u8(16);
                put_terms(out, terms);
            }
            Request::Pull(region) => {
                out.put_u8(17);
                put_region(*region, out);
            }
            Request::Probe { node, life } => {
                out.put_u8(18);
                out.put_u64(node.0);
                out.put_u64(*life);
            }
            Request::Publish(news) => {
                out.put_u8(32);
                put_news(news, out);
            }
            Request::KeyLog(from) => {
                out.put_u8(72);
                from.encode(out);
            }
            Request::Listening(asked) => {
                out.put_u8(33);
                put_listening(asked, out);
            }
            Request::Server(request) => {
                out.put_u8(66);
                request.encode(out);
            }
            Request::Scripts(notice) => {
                out.put_u8(38);
                put_notice(notice, out);
            }
            Request::Feed { number, step } => {
                out.put_u8(49);
                out.put_u64(*number);
                step.put(out);
            }
            Request::Users { records, digest } => {
                out.put_u8(48);
                put_all(out, records, |out, record| out.put_slice(&record.encode()));
                put_option(out, digest.as_ref(), |out, digest| out.put_u128(*digest));
            }
            Request::Step(request) => {
                out.put_u8(61);
                request.encode(out);
            }
            Request::Describe => out.put_u8(39),
            Request::Fill { is_urgent } => {
                out.put_u8(69);
                is_urgent.encode(out);
            }
            Request::Await(awaited) => {
                out.put_u8(34);
                awaited.put(out);
            }
            Request::Leave(waiter) => {
                out.put_u8(35);
                out.put_u64(*waiter);
            }
            Request::Part(number) => {
                out.put_u8(36);
                out.put_u64(*number);
            }
            Request::Enough(number) => {
                out.put_u8(37);
                out.put_u64(*number);
            }
            Request::Lent { loan, region, keys } => {
                out.put_u8(50);
                loan.put(out);
                put_region(*region, out);
                put_option(out, keys.as_ref(), |out, keys| keys.put(out));
            }
            Request::Read(number, range) => {
                out.put_u8(51);
                out.put_u64(*number);
                out.put_u32(range.start as u32);
                out.put_u32(range.len() as u32);
            }
            Request::Writing(partitions) => {
                out.put_u8(53);
                put_all(out, partitions, |out, partition| out.put_u16(partition.0));
            }
            Request::Progress(regions) => {
                out.put_u8(52);
                put_all(out, regions, |out, region| put_region(*region, out));
            }
            Request::Written { region, dots } => {
                out.put_u8(46);
                put_region(*region, out);
                put_dots(out, dots);
            }
        }
    }

    /// Reads what [`Request::put`] wrote.
    pub fn read(body: Bytes) -> Decoded<Request> {
        let mut reader = Reader::new(body);
        let reader = &mut reader;
        let request = match reader.u8()? {
            1 => Request::Ping {
                digest: Digest::read(reader)?,
                health: Health::read(reader)?,
                sees_you: reader.u8()? != 0,
                outlook: read_last(reader, Outlook::read)?,
                leases: read_last(reader, |it| read_all(it, read_claim))?.unwrap_or_default(),
            },
            2 => Request::Members(Membership::read(reader)?),
            number @ (3 | 43 | 62 | 63) => Request::Execute {
                step: if number >= 62 {
                    Wire::decode(reader)?
                } else {
                    StepOptions::default()
                },
                until_ms: matches!(number, 43 | 63)
                    .then(|| reader.u64())
                    .transpose()?,
                hops: reader.u8()?,
                db: Db(reader.u8()?),
                quorum: read_quorum(reader)?,
                args: read_all(reader, Reader::bytes)?,
                idempotency_id: read_idempotency_id(reader)?,
            },
            APPLY => {
                let term = read_option(reader, read_term)?;
                let how = reader.u8()?;
                let conditional = how & 1 != 0;
                let exact = how & 2 != 0;
                Request::Apply {
                    delta: read_delta(reader)?,
                    term,
                    conditional,
                    exact,
                }
            }
            54 => Request::Changes(ChangeBatch(reader.bytes()?)),
            55 => Request::Delayed(reader.u64()?),
            46 => Request::Written {
                region: read_region(reader)?,
                dots: read_dots(reader)?,
            },
            5 => RowQuestion::read(reader)?.alone(),
            56 => Request::Rows(read_all(reader, RowQuestion::read)?),
            6 => Request::Roots(read_all(reader, |reader| reader.u16().map(Partition))?),
            7 => Request::Snapshot(read_region(reader)?),
            8 => Request::Leaves {
                region: read_region(reader)?,
                branches: reader.bytes()?.to_vec(),
            },
            45 => Request::Held {
                region: read_region(reader)?,
                leaves: read_all(reader, Reader::u16)?.into_iter().collect(),
                from: reader.bytes()?,
                due: Clock::read(reader)?,
            },
            60 => Request::BackupCatalog(reader.text()?),
            47 => Request::Backup {
                name: reader.text()?,
                number: reader.u32()?,
                place: read_place(reader)?,
            },
            10 => Request::Incarnation(read_region(reader)?),
            11 => Request::Scan {
                region: read_region(reader)?,
                from: reader.u64()?,
                count: reader.u32()?,
                of: Some(reader.u8()?)
                    .filter(|kind| *kind != u8::MAX)
                    .map(read_kind)
                    .transpose()?,
            },
            12 => Request::Tally(read_all(reader, read_region)?),
            number @ (13 | 44) => Request::Clear {
                until_ms: (number == 44).then(|| reader.u64()).transpose()?,
                regions: read_all(reader, read_region)?,
            },
            14 => Request::Has {
                region: read_region(reader)?,
                dot: Dot::read(reader)?,
                synced: reader.u8()? != 0,
            },
            15 => Request::Keep {
                owner: NodeId(reader.u64()?),
                conditional: reader.u8()? != 0,
                delta: read_delta(reader)?,
            },
            16 => Request::Claim(read_all(reader, read_claim)?),
            17 => Request::Pull(read_region(reader)?),
            18 => Request::Probe {
                node: NodeId(reader.u64()?),
                life: reader.u64()?,
            },
            32 => Request::Publish(read_news(reader)?),
            72 => Request::KeyLog(Wire::decode(reader)?),
            33 => Request::Listening(read_listening(reader)?),
            66 => Request::Server(Wire::decode(reader)?),
            38 => Request::Scripts(read_notice(reader)?),
            48 => Request::Users {
                records: read_all(reader, UserRecord::read)?,
                digest: read_option(reader, Reader::u128)?,
            },
            49 => Request::Feed {
                number: reader.u64()?,
                step: FeedStep::read(reader)?,
            },
            50 => Request::Lent {
                loan: Loan::read(reader)?,
                region: read_region(reader)?,
                keys: read_option(reader, KeySet::read)?,
            },
            51 => {
                let (number, start) = (reader.u64()?, reader.u32()? as usize);
                let len = (reader.u32()? as usize).min(MAX_PART_BYTES);
                Request::Read(number, start..start + len)
            }
            52 => Request::Progress(read_all(reader, read_region)?),
            53 => Request::Writing(read_all(reader, |reader| reader.u16().map(Partition))?),
            61 => Request::Step(Box::new(Wire::decode(reader)?)),
            39 => Request::Describe,
            69 => Request::Fill {
                is_urgent: Wire::decode(reader)?,
            },
            34 => Request::Await(Awaited::read(reader)?),
            35 => Request::Leave(reader.u64()?),
            36 => Request::Part(reader.u64()?),
            37 => Request::Enough(reader.u64()?),
            41 => Request::IdempotencyId(reader.u64()?),
            42 => Request::FailoverLog(read_failover_log(reader)?),
            40 => Request::Compare {
                region: read_region(reader)?,
                key_ranges: read_described(reader)?,
                catch_up: reader.u8()? & CATCH_UP != 0,
            },
            _ => return Err(DecodeError::Unknown("request")),
        };
        if reader.remaining() == 0 {
            Ok(request)
        } else {
            Err(DecodeError::Trailing)
        }
    }
}

/// Appends a [`Request::Execute`], each argument as `put_argument` does.
pub(super) fn put_execute(
    request: &Request,
    out: &mut BytesMut,
    put_argument: impl FnMut(&mut BytesMut, &Bytes),
) {
    let Request::Execute {
        hops,
        db,
        quorum,
        args,
        idempotency_id,
        until_ms,
        step,
    } = request
    else {
        return;
    };
    if *step == StepOptions::default() {
        out.put_u8(if until_ms.is_some() { 43 } else { 3 });
    } else {
        out.put_u8(if until_ms.is_some() { 63 } else { 62 });
        step.encode(out);
    }
    until_ms.iter().for_each(|until_ms| out.put_u64(*until_ms));
    out.put_u8(*hops);
    out.put_u8(db.0);
    put_quorum(*quorum, out);
    put_all(out, args, put_argument);
    put_idempotency_id(*idempotency_id, out);
}

fn put_place(out: &mut BytesMut, place: &FramePosition) {
    out.put_u64(place.at);
    out.put_u64(place.frames);
}

fn read_place(reader: &mut Reader) -> Decoded<FramePosition> {
    Ok(FramePosition {
        at: reader.u64()?,
        frames: reader.u64()?,
    })
}

/// Reads what comes last in its message, if at all.
fn read_last<T>(reader: &mut Reader, read: fn(&mut Reader) -> Decoded<T>) -> Decoded<Option<T>> {
    (reader.remaining() > 0).then(|| read(reader)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::core::session::Quorum;

    #[test]
    fn a_quorum_arrives_as_it_was_sent() {
        for strict in [None, Some(false), Some(true)] {
            for (read, write, report) in [(None, Some(2), true), (Some(3), None, false)] {
                let quorum = Quorum {
                    read,
                    write,
                    zones: read,
                    strict,
                    report,
                    trace: !report,
                    writer: std::num::NonZeroU64::new(report.into()),
                };
                let mut wire = BytesMut::new();
                Request::Execute {
                    step: StepOptions::default(),
                    hops: 2,
                    db: Db(3),
                    quorum,
                    args: vec!["get".into()],
                    idempotency_id: None,
                    until_ms: None,
                }
                .put(crate::cluster::FEATURES, &mut wire);
                let Ok(Request::Execute {
                    hops: 2,
                    quorum: read,
                    ..
                }) = Request::read(wire.freeze())
                else {
                    panic!("a command")
                };
                assert_eq!(read, quorum);
            }
        }
    }

    #[test]
    fn a_tally_arrives_as_it_was_sent_and_not_cut_short() {
        let tally = Tally {
            keys: 1,
            expiring: 2,
            tombstones: 3,
            siblings: 4,
            next_deadline: 5,
        };
        let mut wire = BytesMut::new();
        Response::Tally(tally).put(&mut wire);
        let wire = wire.freeze();
        let Ok(Response::Tally(read)) = Response::read(wire.clone()) else {
            panic!("a tally")
        };
        assert_eq!(read, tally);
        assert!(Response::read(wire.slice(..wire.len() - 1)).is_err());
    }
}
