//! How a command's quorum options travel between nodes.

use bytes::{BufMut, BytesMut};
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::wire::{Wire, wire};

use super::session::{MAX_ZONES, Quorum};

wire! { Quorum, |it, out| put_quorum(*it, out), |reader| read_quorum(reader)? }

const STRICT_KNOWN: u8 = 1;
const STRICT: u8 = 2;
const REPORT: u8 = 4;
const TRACE: u8 = 8;
/// The bit offset of the zone count in a quorum's flags.
const ZONES_SHIFT: u32 = 4;

fn put_quorum(quorum: Quorum, out: &mut BytesMut) {
    if let Some(writer) = quorum.writer {
        out.put_slice(&WRITER_FOLLOWS);
        writer.encode(out);
    }
    let strict = match quorum.strict {
        None => 0,
        Some(false) => STRICT_KNOWN,
        Some(true) => STRICT_KNOWN | STRICT,
    };
    out.put_u8(quorum.read.unwrap_or(0));
    out.put_u8(quorum.write.unwrap_or(0));
    let asked = if quorum.report { REPORT } else { 0 } | if quorum.trace { TRACE } else { 0 };
    out.put_u8(strict | asked | quorum.zones.unwrap_or(0).min(MAX_ZONES) << ZONES_SHIFT);
}

/// A marker which says that the writing client's id comes next, followed by the quorum options. No valid quorum options encode to
/// these bytes.
const WRITER_FOLLOWS: [u8; 3] = [0, 0, STRICT];

fn read_quorum(reader: &mut Reader) -> Decoded<Quorum> {
    let asked = |n: u8| (n > 0).then_some(n);
    let (mut raw, mut writer) = ([reader.u8()?, reader.u8()?, reader.u8()?], None);
    if raw == WRITER_FOLLOWS {
        writer = Some(Wire::decode(reader)?);
        raw = [reader.u8()?, reader.u8()?, reader.u8()?];
    }
    let (read, write, flags) = (asked(raw[0]), asked(raw[1]), raw[2]);
    let strict = (flags & STRICT_KNOWN != 0).then_some(flags & STRICT != 0);
    let zones = asked(flags >> ZONES_SHIFT);
    Ok(Quorum {
        read,
        write,
        zones,
        strict,
        report: flags & REPORT != 0,
        trace: flags & TRACE != 0,
        writer,
    })
}
