//! Untrusted bytes: peers' frames, messages and handshakes, and contexts that clients send back.

use bytes::{BufMut, Bytes, BytesMut};
use redynamo::base::codec::Decoded;
use redynamo::base::id::{ActorId, ClusterId, Db};
use redynamo::causality::Dot;
use redynamo::causality::context::{Context, ContextKey, ContextSigner};
use redynamo::cluster::FEATURES;
use redynamo::commands::core::session::Quorum;
use redynamo::executor::export::frame::DataFrame;
use redynamo::peer::frame::{put_frame, take_frame};
use redynamo::peer::handshake::HandshakeStep;
use redynamo::peer::{CommandRequest, ForwardedCommand, ReplyEncoding, Request, Response};

use super::engine::{Target, outcome};

/// Decoding may allocate this many bytes plus a multiple of the message's actual size, regardless of declared lengths.
const MAY_ALLOCATE: u64 = 64 * 1024;

fn target(name: &'static str) -> Target {
    Target {
        name,
        words: Vec::new(),
        may_allocate: MAY_ALLOCATE,
    }
}

/// Returns seed inputs: every message tag, padded with zeros and with ones.
fn beginnings() -> Vec<Vec<u8>> {
    // Messages of the commit protocol have a second tag byte.
    let of_steps = (1..=10).flat_map(|second| [vec![61, second], vec![36, second]]);
    (0..128u8)
        .map(|number| vec![number])
        .chain(of_steps)
        .flat_map(|numbers| [0, 1].map(|byte| [numbers.clone(), vec![byte; 60]].concat()))
        .collect()
}

/// Decodes `input` and, if it is valid, checks that the message round-trips. Returns a fingerprint of the outcome.
fn read<T>(
    input: &[u8],
    read: impl Fn(Bytes) -> Decoded<T>,
    put: impl Fn(&T, &mut BytesMut),
) -> u64 {
    let number = input.first().copied();
    match read(Bytes::copy_from_slice(input)) {
        Ok(message) => {
            let mut once = BytesMut::new();
            let mut again = BytesMut::new();
            put(&message, &mut once);
            let once = once.freeze();
            put(
                &read(once.clone()).expect("what a node says is understood"),
                &mut again,
            );
            assert_eq!(once, again);
            outcome((number, once.len().ilog2()))
        }
        Err(error) => outcome((number, input.len().checked_ilog2(), error.to_string())),
    }
}

#[test]
fn fuzzed_peer_requests_round_trip_or_are_rejected() {
    let mut execute = BytesMut::new();
    let args = vec![Bytes::from("SET"), Bytes::from("k"), Bytes::from("v")];
    Request::Command(CommandRequest::Execute {
        step: Default::default(),
        turn: None,
        hops: 1,
        db: Db(2),
        quorum: Quorum::default(),
        args,
        until_ms: Some(9),
    })
    .put(FEATURES, &mut execute);
    let mut batch = BytesMut::new();
    let command = ForwardedCommand {
        db: Db(2),
        quorum: Quorum::default(),
        step: Default::default(),
        encoding: ReplyEncoding::Items(Default::default()),
        args: ["GET", "k"].into_iter().map(Bytes::from).collect(),
    };
    Request::Command(CommandRequest::Batch {
        until_ms: Some(9),
        commands: vec![command; 2],
    })
    .put(FEATURES, &mut batch);
    let seeds = beginnings()
        .into_iter()
        .chain([execute.to_vec(), batch.to_vec()])
        .collect();
    target("requests").fuzz(seeds, |input| {
        read(input, Request::read, |request, out| {
            request.put(FEATURES, out)
        })
    });
}

#[test]
fn fuzzed_peer_responses_round_trip_or_are_rejected() {
    target("responses").fuzz(beginnings(), |input| {
        read(input, Response::read, Response::put)
    });
}

#[test]
fn fuzzed_handshake_messages_round_trip_or_are_rejected() {
    target("handshake").fuzz(beginnings(), |input| {
        read(input, HandshakeStep::read, HandshakeStep::put)
    });
}

#[test]
fn fuzzed_peer_frames_cause_no_panic_or_excessive_allocation() {
    let mut frame = BytesMut::new();
    put_frame(&mut frame, 7, |out| out.put_slice(b"body"));
    // The decoder reserves space for a frame's body one MiB at a time.
    let target = Target {
        may_allocate: 2 << 20,
        ..target("frames")
    };
    target.fuzz(vec![frame.to_vec(), frame.repeat(3)], |input| {
        let mut buffer = BytesMut::from(input);
        let mut bodies = 0;
        loop {
            match take_frame(&mut buffer) {
                Ok(Some(_)) => bodies += 1,
                Ok(None) => return outcome((bodies, buffer.len().checked_ilog2())),
                Err(error) => return outcome((bodies, error.to_string())),
            }
        }
    });
}

/// Fuzzes the body of a causal context directly, since the MAC check would reject random input.
#[test]
fn fuzzed_client_contexts_round_trip_or_are_rejected() {
    let sealer = ContextSigner {
        cluster: ClusterId(1),
        key: ContextKey::derive(b"fuzz"),
    };
    let context = Context {
        dots: vec![Dot::new(ActorId(7), 9)],
        ..Context::default()
    };
    let cleared = Context {
        clear: Some([Dot::new(ActorId(7), 8)].into_iter().collect()),
        ..context.clone()
    };
    let seeds = [context, cleared].map(|context| context.encode_without_mac());
    target("contexts").fuzz(seeds.to_vec(), |input| {
        match Context::read(Bytes::copy_from_slice(input)) {
            Ok(context) => {
                let text = context.sign_and_encode(&sealer, Db(0), b"k");
                assert_eq!(
                    Context::verify_and_decode(text.as_bytes(), &sealer, Db(0), b"k"),
                    Ok(context.clone())
                );
                outcome((
                    context.dots.len().min(9),
                    context.clear.is_some(),
                    text.len().ilog2(),
                ))
            }
            Err(error) => {
                // As a client's token, the same input must be rejected without a panic.
                assert!(Context::verify_and_decode(input, &sealer, Db(0), b"k").is_err());
                outcome((input.len().checked_ilog2(), error.to_string()))
            }
        }
    });
}

#[test]
fn fuzzed_frames_of_backups_and_archives_round_trip_or_are_rejected() {
    target("backup-frames").fuzz(beginnings(), |input| {
        read(input, DataFrame::decode, |frame, out| {
            out.put_slice(&frame.encoded())
        })
    });
}
