//! The encoding of the notices about scripts that go to all nodes.

use bytes::{BufMut, BytesMut};

use super::codec::Codec;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes};
use redynamo_commands::scripting::Notice;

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
