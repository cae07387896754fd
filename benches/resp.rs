//! Compares the cost of decoding requests and encoding replies with the redis-protocol crate. Run with `cargo bench --bench
//! resp`.

use bytes::{Bytes, BytesMut};
use divan::{Bencher, black_box};
use redis_protocol::resp2;
use redynamo::resp::{Decoder, Limits, Protocol, Reply, encode};
use redynamo::ring::Slot;

const GET: &[u8] = b"*2\r\n$3\r\nGET\r\n$16\r\nkey:000000012345\r\n";
const VALUE: [u8; 100] = [b'v'; 100];

fn main() {
    redynamo::base::invariant::stop_checking();
    divan::main();
}

fn set() -> Vec<u8> {
    [
        b"*3\r\n$3\r\nSET\r\n$16\r\nkey:000000012345\r\n$100\r\n".as_slice(),
        &VALUE,
        b"\r\n",
    ]
    .concat()
}

/// Decodes the requests in `wire` through one reused buffer, as a connection does.
fn decode(bencher: Bencher, wire: &[u8], requests: usize) {
    let mut decoder = Decoder::new(Limits::default());
    let mut buffer = BytesMut::with_capacity(16 * 1024);
    bencher
        .counter(divan::counter::ItemsCount::new(requests))
        .bench_local(|| {
            buffer.reserve(wire.len());
            buffer.extend_from_slice(wire);
            for _ in 0..requests {
                let request = decoder.decode(&mut buffer);
                black_box(&request);
            }
        });
}

fn decode_by_peer(bencher: Bencher, wire: &[u8], requests: usize) {
    let mut buffer = BytesMut::with_capacity(16 * 1024);
    bencher
        .counter(divan::counter::ItemsCount::new(requests))
        .bench_local(|| {
            buffer.reserve(wire.len());
            buffer.extend_from_slice(wire);
            for _ in 0..requests {
                let request = resp2::decode::decode_bytes_mut(&mut buffer);
                black_box(&request);
            }
        });
}

#[divan::bench]
fn decode_get(bencher: Bencher) {
    decode(bencher, GET, 1);
}

#[divan::bench]
fn decode_get_by_peer(bencher: Bencher) {
    decode_by_peer(bencher, GET, 1);
}

#[divan::bench]
fn decode_set(bencher: Bencher) {
    decode(bencher, &set(), 1);
}

#[divan::bench]
fn decode_set_by_peer(bencher: Bencher) {
    decode_by_peer(bencher, &set(), 1);
}

#[divan::bench]
fn decode_pipeline_of_16_gets(bencher: Bencher) {
    decode(bencher, &GET.repeat(16), 16);
}

#[divan::bench]
fn decode_pipeline_of_16_gets_by_peer(bencher: Bencher) {
    decode_by_peer(bencher, &GET.repeat(16), 16);
}

#[divan::bench]
fn decode_inline_ping(bencher: Bencher) {
    decode(bencher, b"PING\r\n", 1);
}

fn encode_again(bencher: Bencher, reply: &Reply) {
    let mut out = BytesMut::with_capacity(1024);
    bencher.bench_local(|| {
        out.clear();
        encode(black_box(reply), Protocol::Resp2, &mut out);
    });
}

fn encode_by_peer(bencher: Bencher, frame: &resp2::types::BytesFrame) {
    let mut out = vec![0; 1024];
    bencher.bench_local(|| resp2::encode::encode_bytes(&mut out, black_box(frame), false));
}

#[divan::bench]
fn encode_bulk(bencher: Bencher) {
    encode_again(bencher, &Reply::bulk(Bytes::from_static(&VALUE)));
}

#[divan::bench]
fn encode_bulk_by_peer(bencher: Bencher) {
    encode_by_peer(
        bencher,
        &resp2::types::BytesFrame::BulkString(Bytes::from_static(&VALUE)),
    );
}

#[divan::bench]
fn encode_integer(bencher: Bencher) {
    encode_again(bencher, &Reply::Int(12_345));
}

#[divan::bench]
fn encode_integer_by_peer(bencher: Bencher) {
    encode_by_peer(bencher, &resp2::types::BytesFrame::Integer(12_345));
}

#[divan::bench]
fn encode_ok(bencher: Bencher) {
    encode_again(bencher, &Reply::ok());
}

#[divan::bench]
fn encode_array_of_100_bulks(bencher: Bencher) {
    encode_again(
        bencher,
        &Reply::array((0..100).map(|_| Reply::bulk(Bytes::from_static(&VALUE[..16])))),
    );
}

const KEYS: [&str; 3] = [
    "key:000000012345",
    "session:6f1c2a9e-7b3d-4e58-9a10-c4d2e8f7b605",
    "{user:1000}:following",
];

#[divan::bench(args = KEYS)]
fn slot(key: &str) -> Slot {
    Slot::for_routing(black_box(key).as_bytes())
}

#[divan::bench(args = KEYS)]
fn slot_by_peer(key: &str) -> u16 {
    redis_protocol::redis_keyslot(black_box(key).as_bytes())
}
