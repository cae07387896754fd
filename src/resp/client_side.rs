//! The client's side of RESP, for the subcommands, the import and `MIGRATE`: commands out, replies in.
//!
//! redis-protocol encodes commands and decodes values. Replies are split into values here, because its decoder recurses
//! without a limit, starts over whenever more bytes arrive, and loses the order of a map.

use std::io::{self, BufRead, Error, ErrorKind, Read, Write};

use bytes::{Bytes, BytesMut};
use redis_protocol::resp2::encode::extend_encode_borrowed;
use redis_protocol::resp2::types::BorrowedFrame;
use redis_protocol::resp3::decode::complete::decode_range;
use redis_protocol::resp3::types::{FrameKind, RangeFrame};
use smallvec::SmallVec;

use super::{Reply, ReplyShape};
use redynamo_base::num::parse_i64;

const MAX_DEPTH: usize = 16;
/// The maximum line length, and the maximum allocation for a declared length before its data arrives.
const MAX_LINE_BYTES: usize = 64 << 20;
/// A command above this size is written argument by argument, to avoid copying it into a buffer.
const MAX_COPIED_BYTES: usize = 1 << 20;

pub fn encode_command(words: &[&[u8]], out: &mut BytesMut) {
    let frames = words.iter().copied().map(BorrowedFrame::BulkString);
    let frames: SmallVec<_, 8> = frames.collect();
    let encoded = extend_encode_borrowed(out, &BorrowedFrame::Array(&frames), false);
    debug_assert!(
        encoded.is_ok(),
        "encoding cannot fail, since the encoder grows the buffer"
    );
}

pub fn write_command(out: &mut impl Write, words: &[impl AsRef<[u8]>]) -> io::Result<()> {
    let words: SmallVec<&[u8], 8> = words.iter().map(AsRef::as_ref).collect();
    if words.iter().map(|word| word.len()).sum::<usize>() > MAX_COPIED_BYTES {
        return stream_command(out, words.iter().map(|word| (word.len() as u64, *word)));
    }
    let mut encoded = BytesMut::new();
    encode_command(&words, &mut encoded);
    out.write_all(&encoded)
}

/// Writes a command whose arguments are streamed from readers, each given with its length.
pub fn stream_command(
    out: &mut impl Write,
    words: impl ExactSizeIterator<Item = (u64, impl Read)>,
) -> io::Result<()> {
    write!(out, "*{}\r\n", words.len())?;
    for (length, mut word) in words {
        write!(out, "${length}\r\n")?;
        io::copy(&mut word, out)?;
        out.write_all(b"\r\n")?;
    }
    Ok(())
}

/// Reads one reply in RESP2 or RESP3, and no byte beyond it. A string may have up to `longest` bytes.
pub fn read_reply(input: &mut impl BufRead, longest: usize) -> io::Result<Reply> {
    read_nested(input, longest, MAX_DEPTH)
}

fn read_nested(input: &mut impl BufRead, longest: usize, depth: usize) -> io::Result<Reply> {
    let mut frame = Vec::new();
    input
        .take(MAX_LINE_BYTES as u64)
        .read_until(b'\n', &mut frame)?;
    let line = frame
        .strip_suffix(b"\r\n")
        .ok_or(ErrorKind::UnexpectedEof)?;
    let (mark, rest) = line.split_first().ok_or_else(not_a_reply)?;
    let mut items = |count: i64| -> io::Result<Vec<Reply>> {
        let depth = depth.checked_sub(1).ok_or_else(not_a_reply)?;
        (0..count)
            .map(|_| read_nested(input, longest, depth))
            .collect()
    };
    match (FrameKind::from_byte(*mark), parse_i64(rest)) {
        (Some(FrameKind::Array | FrameKind::Set), Some(count)) => items(count).map(Reply::Array),
        (Some(FrameKind::Map), Some(count)) => {
            Ok(ReplyShape::Map.reply(items(count.saturating_mul(2))?))
        }
        (Some(FrameKind::BlobString), Some(-1)) => Ok(Reply::Nil),
        (Some(FrameKind::BlobString | FrameKind::VerbatimString), Some(length)) => {
            let length = usize::try_from(length)
                .ok()
                .filter(|it| *it <= longest)
                .ok_or_else(not_a_reply)?;
            frame.reserve_exact(length.min(MAX_LINE_BYTES) + 2);
            input.take(length as u64 + 2).read_to_end(&mut frame)?;
            decode_value(frame.into())
        }
        (Some(_), _) => decode_value(frame.into()),
        (None, _) => Err(not_a_reply()),
    }
}

fn decode_value(frame: Bytes) -> io::Result<Reply> {
    let decoded = decode_range(&frame).map_err(|_| not_a_reply())?;
    let part = |(start, end): (usize, usize)| frame.slice(start..end);
    Ok(match decoded.ok_or(ErrorKind::UnexpectedEof)?.0 {
        RangeFrame::SimpleString { data, .. } => Reply::Simple(part(data)),
        RangeFrame::SimpleError { data, .. } => Reply::Error(part(data)),
        RangeFrame::BlobString { data, .. } | RangeFrame::VerbatimString { data, .. } => {
            Reply::Bulk(part(data))
        }
        RangeFrame::Number { data, .. } => Reply::Int(data),
        RangeFrame::Double { data, .. } => Reply::Double(data),
        RangeFrame::Boolean { data, .. } => Reply::Bool(data),
        RangeFrame::Null => Reply::Nil,
        _ => return Err(not_a_reply()),
    })
}

/// Returns the error for bytes that are not the expected reply.
pub fn not_a_reply() -> Error {
    Error::new(
        ErrorKind::InvalidData,
        "the reply is not from a redynamo node",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::{field, int, items, text};
    use crate::{Protocol, encode};

    #[test]
    fn encoded_replies_are_parsed_and_truncated_or_malformed_ones_are_rejected() {
        let reply = Reply::map([
            (
                "a",
                Reply::array([
                    Reply::Int(-7),
                    Reply::Nil,
                    Reply::Bool(true),
                    Reply::Double(1.5),
                ]),
            ),
            ("b", Reply::bulk("two\r\nlines")),
        ]);
        let mut wire = BytesMut::new();
        encode(&reply, Protocol::Resp3, &mut wire);
        let got = read_reply(&mut &wire[..], 1024).unwrap();
        assert_eq!(got, reply);
        assert_eq!(
            (int(&items(field(&got, "a"))[0]), text(field(&got, "b"))),
            (Some(-7), "two\r\nlines".to_owned())
        );
        assert_eq!(field(&got, "c"), &Reply::Nil);
        for end in 0..wire.len() {
            assert!(read_reply(&mut &wire[..end], 1024).is_err(), "{end}");
        }
        let deep = "*1\r\n".repeat(100);
        for wrong in ["", "\r\n", "?\r\n", ":x\r\n", "$99999999999\r\n", &deep] {
            assert!(
                read_reply(&mut wrong.as_bytes(), 1024).is_err(),
                "{wrong:.20}"
            );
        }
    }
}
