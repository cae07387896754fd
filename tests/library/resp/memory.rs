//! The decoder's memory is proportional to the bytes received, regardless of the lengths that a client declares.

use bytes::BytesMut;
use redynamo::base::rng::Rng;
use redynamo::resp::{Decoder, Limits};
use tikv_jemalloc_ctl::thread;

/// The memory allowed per received byte. An empty argument takes 6 bytes on the wire and 32 in a vector that grows by doubling.
const PER_BYTE: u64 = 16;

/// The fixed memory allowance: the initial read buffer, plus a 64 KiB inline command of one-letter arguments.
const CONSTANT: u64 = 3 * 1024 * 1024;

/// Bytes that this thread has allocated and not freed.
fn live() -> u64 {
    let allocated = thread::allocatedp::read().unwrap().get();
    allocated.wrapping_sub(thread::deallocatedp::read().unwrap().get())
}

/// Decodes `wire` in chunks of `piece` bytes, and asserts the memory bound after each call.
fn assert_bounded(name: &str, limits: Limits, wire: &[u8], piece: usize) {
    let before = live();
    let mut decoder = Decoder::new(limits);
    let mut buffer = BytesMut::new();
    let mut received = 0;
    for piece in wire.chunks(piece) {
        buffer.extend_from_slice(piece);
        received += piece.len() as u64;
        loop {
            let decoded = decoder.decode(&mut buffer);
            let held = live().wrapping_sub(before);
            assert!(
                held <= PER_BYTE * received + CONSTANT,
                "{name}: {held} bytes held for {received} received"
            );
            match decoded {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

#[test]
fn declared_lengths_allocate_no_memory_before_the_data_arrives() {
    let usual = Limits::default();
    for (name, wire) in [
        ("count", b"*1048576\r\n".to_vec()),
        ("length", b"*1\r\n$536870912\r\n".to_vec()),
        ("both", b"*1048576\r\n$536870912\r\nabc".to_vec()),
        ("many counts", b"*1048576\r\n$1\r\na\r\n".repeat(1_000)),
        (
            "empty arguments",
            [b"*1048576\r\n".to_vec(), b"$0\r\n\r\n".repeat(100_000)].concat(),
        ),
        (
            "small arguments",
            [b"*100000\r\n".to_vec(), b"$3\r\nabc\r\n".repeat(100_000)].concat(),
        ),
        (
            "a long bulk",
            [b"*2\r\n$536870912\r\n".to_vec(), vec![b'x'; 3_000_000]].concat(),
        ),
        ("a long line", vec![b'x'; 200_000]),
        (
            "a hidden line",
            [b"\0".to_vec(), vec![b'\n'; 200_000]].concat(),
        ),
        ("empty lines", b"\r\n".repeat(100_000)),
        ("empty arrays", b"*0\r\n".repeat(100_000)),
        (
            "inline words",
            [b"a ".repeat(30_000), b"\n".to_vec()].concat(),
        ),
    ] {
        for piece in [1_009, 16_384] {
            assert_bounded(name, usual, &wire, piece);
        }
    }
}

#[test]
fn decoder_memory_for_random_input_is_proportional_to_its_length() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let wire: Vec<u8> = (0..40)
            .flat_map(|_| super::hostile::stream(&mut rng))
            .collect();
        assert_bounded(
            "noise",
            Limits::default(),
            &wire,
            1 + rng.below(600) as usize,
        );
    }
}

/// Total allocation, including copies, must be linear in the request's length.
#[test]
fn a_long_request_in_small_reads_is_not_decoded_again_and_again() {
    let wire = [
        b"*50001\r\n$5\r\nRPUSH\r\n".to_vec(),
        b"$10\r\n0123456789\r\n".repeat(50_000),
    ]
    .concat();
    let before = thread::allocatedp::read().unwrap().get();
    let (requests, error) = super::decode(Limits::default(), wire.chunks(256));
    let allocated = thread::allocatedp::read().unwrap().get() - before;
    assert_eq!(
        (requests.len(), requests[0].len(), error),
        (1, 50_001, None)
    );
    assert!(
        allocated < 20 * wire.len() as u64,
        "{allocated} bytes allocated for {}",
        wire.len()
    );
}
