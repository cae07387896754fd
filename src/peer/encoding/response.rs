//! Responses as bytes.

use super::*;
use crate::storage::backup::catalog::CatalogEntry;

impl Response {
    /// Appends number and content.
    pub fn put(&self, out: &mut BytesMut) {
        match self {
            Response::Pong {
                digest,
                health,
                now_ms,
                outlook,
                leased,
            } => {
                out.put_u8(1);
                digest.put(out);
                health.put(out);
                out.put_u64(*now_ms);
                outlook.put(out);
                if let Some(leased) = leased {
                    out.put_u64(leased.ms);
                    put_all(out, &leased.partitions, |out, at| out.put_u16(at.0));
                }
            }
            Response::Members(members) => {
                out.put_u8(2);
                members.put(out);
            }
            Response::Reply { reply, wrote } => {
                out.put_u8(3);
                put_option(out, wrote.as_ref(), put_write);
                reply.put(out);
            }
            Response::Finished {
                reply,
                wrote,
                outcome,
            } => {
                out.put_u8(31);
                out.put_u8(outcome.number());
                put_option(out, wrote.as_ref(), put_write);
                reply.put(out);
            }
            Response::Cleared(dots) => {
                out.put_u8(32);
                put_all(out, dots, put_write);
            }
            Response::Done => out.put_u8(4),
            Response::UpTo(acknowledgement) => {
                out.put_u8(29);
                acknowledgement.put(out);
            }
            Response::Refused(why) => {
                out.put_u8(5);
                put_bytes(out, why.to_string().as_bytes());
            }
            Response::Row(answer) => {
                out.put_u8(6);
                put_row_answer(out, answer);
            }
            Response::Rows(answers) => {
                out.put_u8(30);
                put_all(out, answers, |out, it| {
                    put_option(out, it.as_ref(), put_row_answer)
                });
            }
            Response::Roots { regions, votes } => {
                out.put_u8(7);
                out.put_u8((*votes).into());
                put_all(out, regions, |out, (region, root, clock)| {
                    put_region(*region, out);
                    out.put_u128(*root);
                    out.put_u64(*clock);
                });
            }
            Response::Snapshot(snapshot) => {
                out.put_u8(8);
                put_snapshot(snapshot, out);
            }
            Response::Leaves(hashes) => {
                out.put_u8(9);
                put_all(out, hashes, |out, hash| out.put_u128(*hash));
            }
            Response::Compared(found) => {
                out.put_u8(if found.reached.is_some() { 23 } else { 21 });
                put_found(out, found);
            }
            Response::Held(held) => {
                out.put_u8(24);
                put_held(out, held);
            }
            Response::Fill(report) => {
                out.put_u8(69);
                report.encode(out);
            }
            Response::Step(response) => {
                out.put_u8(36);
                response.encode(out);
            }
            Response::BackupCatalog(entry) => {
                out.put_u8(35);
                entry.put(out);
            }
            Response::Backup(read) => {
                out.put_u8(25);
                put_option(out, read.as_ref(), |out, (frame, next)| {
                    put_bytes(out, frame);
                    put_place(out, next);
                });
            }
            Response::Number(number) => {
                out.put_u8(11);
                out.put_u64(*number);
            }
            Response::Keys { keys, next } => {
                out.put_u8(12);
                put_all(out, keys, |out, (token, key)| {
                    out.put_u64(*token);
                    put_bytes(out, key);
                });
                put_option(out, next.as_ref(), |out, token| out.put_u64(*token));
            }
            Response::Tally(tally) => {
                out.put_u8(13);
                out.put_u64(tally.keys);
                out.put_u64(tally.expiring);
                out.put_u64(tally.tombstones);
                out.put_u64(tally.next_deadline);
                out.put_u64(tally.siblings);
            }
            Response::NonVoting => out.put_u8(14),
            Response::Deposed(term) => {
                out.put_u8(15);
                put_term(out, term);
            }
            Response::Users { records, digest } => {
                out.put_u8(26);
                put_all(out, records, |out, record| out.put_slice(&record.encode()));
                out.put_u128(*digest);
            }
            Response::Settings(records) => {
                out.put_u8(66);
                records.encode(out);
            }
            Response::Conflict => out.put_u8(16),
            Response::Terms(terms) => {
                out.put_u8(17);
                put_terms(out, terms);
            }
            Response::Heard(ago) => {
                out.put_u8(18);
                put_option(out, ago.as_ref(), |out, ago| out.put_u64(*ago));
            }
            Response::KeyLog(page) => {
                out.put_u8(72);
                page.encode(out);
            }
            Response::Long { shape, number } => {
                out.put_u8(19);
                out.put_u8(*shape as u8);
                out.put_u64(*number);
            }
            Response::Named(replies) => {
                out.put_u8(22);
                put_all(out, replies, |out, (name, shape, number)| {
                    name.put(out);
                    out.put_u8(*shape as u8);
                    out.put_u64(*number);
                });
            }
            Response::Lent(loan) => {
                out.put_u8(27);
                loan.put(out);
            }
            Response::Bytes(bytes) => {
                out.put_u8(28);
                put_bytes(out, bytes);
            }
            Response::Part { left, items } => {
                out.put_u8(20);
                out.put_u64(*left);
                put_bytes(out, items);
            }
        }
    }

    /// Reads what [`Response::put`] wrote.
    pub fn read(body: Bytes) -> Decoded<Response> {
        let mut reader = Reader::new(body);
        let reader = &mut reader;
        let response = match reader.u8()? {
            1 => Response::Pong {
                digest: Digest::read(reader)?,
                health: Health::read(reader)?,
                now_ms: reader.u64()?,
                outlook: Outlook::read(reader)?,
                leased: read_last(reader, |reader| {
                    Ok(Leased {
                        ms: reader.u64()?,
                        partitions: read_all(reader, |reader| reader.u16().map(Partition))?,
                    })
                })?,
            },
            2 => Response::Members(Membership::read(reader)?),
            3 => Response::Reply {
                wrote: read_option(reader, read_write)?,
                reply: Reply::read(reader)?,
            },
            31 => Response::Finished {
                outcome: CommandOutcome::of_number(reader.u8()?)
                    .ok_or(DecodeError::Unknown("outcome"))?,
                wrote: read_option(reader, read_write)?,
                reply: Reply::read(reader)?,
            },
            66 => Response::Settings(Wire::decode(reader)?),
            4 => Response::Done,
            29 => Response::UpTo(Acknowledgement::read(reader)?),
            26 => Response::Users {
                records: read_all(reader, UserRecord::read)?,
                digest: reader.u128()?,
            },
            5 => Response::Refused(PeerRefusal::of_text(reader.text()?)),
            6 => Response::Row(read_row_answer(reader)?),
            30 => Response::Rows(read_all(reader, |it| read_option(it, read_row_answer))?),
            7 => Response::Roots {
                votes: reader.u8()? != 0,
                regions: read_all(reader, |reader| {
                    Ok((read_region(reader)?, reader.u128()?, reader.u64()?))
                })?,
            },
            8 => Response::Snapshot(read_snapshot(reader)?),
            9 => Response::Leaves(read_all(reader, Reader::u128)?),
            24 => Response::Held(read_held(reader)?),
            69 => Response::Fill(Wire::decode(reader)?),
            36 => Response::Step(Box::new(Wire::decode(reader)?)),
            35 => Response::BackupCatalog(Box::new(CatalogEntry::decode(reader)?)),
            25 => Response::Backup(read_option(reader, |reader| {
                Ok((reader.bytes()?, read_place(reader)?))
            })?),
            11 => Response::Number(reader.u64()?),
            12 => Response::Keys {
                keys: read_all(reader, |reader| Ok((reader.u64()?, reader.bytes()?)))?,
                next: read_option(reader, Reader::u64)?,
            },
            13 => Response::Tally(Tally {
                keys: reader.u64()?,
                expiring: reader.u64()?,
                tombstones: reader.u64()?,
                next_deadline: reader.u64()?,
                siblings: reader.u64()?,
            }),
            32 => Response::Cleared(read_all(reader, read_write)?),
            14 => Response::NonVoting,
            15 => Response::Deposed(read_term(reader)?),
            16 => Response::Conflict,
            17 => Response::Terms(read_all(reader, read_claim)?),
            18 => Response::Heard(read_option(reader, Reader::u64)?),
            72 => Response::KeyLog(Wire::decode(reader)?),
            19 => Response::Long {
                shape: read_shape(reader)?,
                number: reader.u64()?,
            },
            20 => Response::Part {
                left: reader.u64()?,
                items: reader.bytes()?,
            },
            27 => Response::Lent(Loan::read(reader)?),
            28 => Response::Bytes(reader.bytes()?),
            21 | 23 => Response::Compared(read_found(reader)?),
            22 => Response::Named(read_all(reader, |reader| {
                Ok((Reply::read(reader)?, read_shape(reader)?, reader.u64()?))
            })?),
            _ => return Err(DecodeError::Unknown("response")),
        };
        if reader.remaining() == 0 {
            Ok(response)
        } else {
            Err(DecodeError::Trailing)
        }
    }
}

fn put_write(out: &mut BytesMut, (region, dot): &(Region, Dot)) {
    put_region(*region, out);
    dot.put(out);
}

fn read_write(reader: &mut Reader) -> Decoded<(Region, Dot)> {
    Ok((read_region(reader)?, Dot::read(reader)?))
}
