//! Fuzzes the arguments of every command on an in-memory replica. Each command must reply, and report its changes correctly.

use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use redynamo::commands::{everything, resolve};
use redynamo::resp::{Reply, inline};

use super::engine::{Target, outcome};
use support::harness::TestReplica;

/// The replica is recreated after this many commands, to keep its data small.
const COMMANDS: u64 = 2_000;

/// Commands whose memory and time grow with a numeric argument, as in Redis.
const COSTLY: &[&str] = &[
    "BF.RESERVE",
    "BF.INSERT",
    "SETRANGE",
    "SETBIT",
    "BITFIELD",
    "SRANDMEMBER",
    "HRANDFIELD",
    "ZRANDMEMBER",
];
/// Numeric arguments in this range make the `COSTLY` commands too expensive to fuzz.
const TOO_MUCH: std::ops::Range<u128> = 100_000..1 << 65;

#[test]
fn fuzzed_command_arguments_cause_no_panic_or_excessive_allocation() {
    let target = Target {
        name: "arguments",
        words: words(),
        may_allocate: 256 << 20,
    };
    let mut replica = TestReplica::new(1);
    let mut done = 0;
    target.fuzz(scripts(), |input| {
        let Ok(args) = inline::split(input) else {
            return 0;
        };
        if args.is_empty() || is_costly(&args) {
            return 0;
        }
        done += 1;
        if done % COMMANDS == 0 {
            replica = TestReplica::new(1);
        }
        replica.now += 1;
        let called = resolve(&args)
            .map(|spec| spec.full_name())
            .unwrap_or_default();
        let shape = match replica.call(&args) {
            // Scripts produce arbitrary error texts, so count them all as one outcome.
            Reply::Error(_) if called.starts_with("EVAL") => (0, String::new()),
            reply => shape(&reply),
        };
        outcome((called, shape))
    });
}

fn is_costly(args: &[Bytes]) -> bool {
    let digits = |arg: &Bytes| -> Option<u128> {
        let digits: Vec<u8> = arg
            .iter()
            .copied()
            .filter(u8::is_ascii_digit)
            .take(30)
            .collect();
        std::str::from_utf8(&digits).ok()?.parse().ok()
    };
    COSTLY
        .iter()
        .any(|name| args[0].eq_ignore_ascii_case(name.as_bytes()))
        && args
            .iter()
            .skip(2)
            .filter_map(digits)
            .any(|number| TOO_MUCH.contains(&number))
}

/// Classifies a reply by its type and approximate size, or by its error text.
fn shape(reply: &Reply) -> (u8, String) {
    let (kind, size) = match reply {
        // Cut the error message off before any quoted input.
        Reply::Error(text) => {
            let text = String::from_utf8_lossy(text);
            return (
                0,
                text.split("option ")
                    .next()
                    .unwrap()
                    .split('\'')
                    .next()
                    .unwrap()
                    .to_owned(),
            );
        }
        Reply::Nil | Reply::NilArray => (1, 0),
        Reply::Int(number) => (2, number.signum() as usize),
        Reply::Simple(text) | Reply::Bulk(text) => (3, text.len()),
        Reply::Array(items) | Reply::Set(items) => (4, items.len()),
        Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Named(pairs) => (5, pairs.len()),
        _ => (6, 0),
    };
    (
        kind,
        size.checked_ilog2()
            .map_or(String::new(), |digits| digits.to_string()),
    )
}

/// Returns the fuzzing dictionary: command names, options and edge-case values.
fn words() -> Vec<Vec<u8>> {
    let of_syntax = |syntax: &'static str| {
        syntax
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
            .filter(|w| !w.is_empty())
    };
    let declared =
        everything().flat_map(|spec| of_syntax(spec.syntax).chain([spec.name, spec.container]));
    let others = "0 1 -1 2 3 10 1.5 -0 +1 1e400 inf -inf nan 0x10 255 65536 4294967296 9223372036854775807 \
        -9223372036854775808 9223372036854775808 18446744073709551616 k k1 k2 {a}k {a}l * + - $ > ( [ [a (b a* h?llo \
        0-0 1-1 5-* \"\" \"a\\x00b\" \\xff u8 i64 #1 default string hash"
        .split_whitespace();
    let mut words: Vec<Vec<u8>> = declared
        .chain(others)
        .map(|word| word.as_bytes().to_vec())
        .collect();
    words.sort();
    words.dedup();
    words.retain(|word| !word.is_empty());
    words
}

/// Returns the lines of the differential test scripts, as seed inputs.
fn scripts() -> Vec<Vec<u8>> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/differential/scripts");
    let mut files: Vec<PathBuf> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    let texts = files.iter().map(|file| fs::read_to_string(file).unwrap());
    let lines = texts.flat_map(|text| {
        text.lines()
            .map(|line| line.as_bytes().to_vec())
            .collect::<Vec<_>>()
    });
    lines
        .filter(|line| !line.starts_with(b"#") && !line.is_empty())
        .collect()
}
