//! Tests of the RESP decoder: malformed input in any chunking, memory bounds, and comparison with Redis.

mod fuzz;
mod hostile;
mod memory;
mod redis;
mod reference;

use bytes::{Bytes, BytesMut};
use redynamo::resp::{Decoder, Limits, ProtocolError};

/// The decoded requests, and the protocol error that ended decoding, if any.
type Outcome = (Vec<Vec<Bytes>>, Option<ProtocolError>);

/// Feeds `pieces` to a decoder as a connection does.
fn decode<'a>(limits: Limits, pieces: impl IntoIterator<Item = &'a [u8]>) -> Outcome {
    let mut decoder = Decoder::new(limits);
    let mut buffer = BytesMut::new();
    let mut requests = Vec::new();
    for piece in pieces {
        buffer.extend_from_slice(piece);
        loop {
            match decoder.decode(&mut buffer) {
                Ok(Some(arguments)) => requests.push(arguments.to_vec()),
                Ok(None) => break,
                Err(error) => return (requests, Some(error)),
            }
        }
    }
    (requests, None)
}
