//! Limits, Redis' encodings, and seeded fuzzing of everything that is parsed.

use redynamo::base::crc64::crc64;
use redynamo::base::rng::Rng;
use redynamo::resp::Reply;

use super::{call, dump, restore, run, shown};
use support::harness::TestReplica;

const DOCUMENT: &str =
    r#"{"a":[1,-2.5e-7,{"b":"x\"1\\"}],"b":{"a":null,"c-d":true},"é":18446744073709551615}"#;

/// A sample of each version of RedisJSON's RDB encoding, as (version, encoded fields, JSON text).
const ENCODINGS: [(u8, &[u8], &str); 5] = [
    (0, b"\x02\x20\x02\x01\x02\x40\x80\x05\x01a\x02\x40\x40\x02\x03\x02\x01\x02\x08\x01\x07\x02\x10\x05\x011", r#"{"a":[null,7,true]}"#),
    (2, b"\x05\x03[1]\x02\x00", "[1]"),
    (3, b"\x05\xc0\x07", "7"),
    (4, b"\x05\x12\xa2\x61z\x84\xf6\xf5\x38\x63\xf9\x3e\x00\x61a\xfa\x47\xc3\x50\x00", r#"{"z":[null,true,-100,1.5],"a":100000.0}"#),
    (
        4,
        b"\x05\x20\x85\xd8\x40\x41\xff\xd8\x4d\x44\xfe\xff\x00\x01\xd8\x54\x42\x66\x2e\xd8\x55\x44\xcd\xcc\xcc\x3d\xda\x00\x01\x00\x00\x42\xc0\xbf",
        "[[255],[-2,256],[0.0999755859375],[0.10000000149011612],[-1.5]]",
    ),
];

fn json_value(version: u8, fields: &[u8]) -> Vec<u8> {
    [
        &b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c"[..],
        &[version],
        fields,
        &[0],
    ]
    .concat()
}

fn sealed(value: &[u8]) -> Vec<u8> {
    let summed = [value, &[9, 0]].concat();
    [&summed[..], &crc64(&summed).to_le_bytes()].concat()
}

/// Variations of the samples: bytes changed, removed, and taken from other samples.
fn mutations(samples: &[impl AsRef<[u8]>]) -> impl Iterator<Item = Vec<u8>> {
    let count = std::env::var("REDYNAMO_FUZZ").map_or(3000, |count| count.parse().unwrap());
    (0..count).map(move |seed| {
        let mut rng = Rng::new(seed);
        let mut input = rng.pick(samples).unwrap().as_ref().to_vec();
        for _ in 0..=rng.below(2) {
            let at = rng.below(input.len() as u64) as usize;
            let other = rng.pick(samples).unwrap().as_ref();
            let other = &other[rng.below(other.len() as u64) as usize..];
            let (removed, added) = match rng.below(3) {
                0 => (1, vec![rng.next_u64() as u8]),
                1 => (1, Vec::new()),
                _ => (
                    0,
                    other
                        .iter()
                        .copied()
                        .take(1 + rng.below(6) as usize)
                        .collect(),
                ),
            };
            input.splice(at..input.len().min(at + removed), added);
        }
        input
    })
}

#[test]
fn restore_reads_every_redisjson_encoding() {
    let mut replica = TestReplica::new(1);
    for (version, fields, text) in ENCODINGS {
        assert_eq!(
            restore(&mut replica, &sealed(&json_value(version, fields))),
            "OK",
            "{text}"
        );
        assert_eq!(run(&mut replica, "JSON.GET k"), text);
    }
    run(&mut replica, "JSON.SET k $ [1]");
    assert_eq!(
        dump(&mut replica).unwrap(),
        sealed(&json_value(3, b"\x05\x03[1]"))
    );
}

#[test]
fn json_floats_round_trip_exactly() {
    let (mut replica, mut rng) = (TestReplica::new(1), Rng::new(1));
    for number in (0..300)
        .map(|_| f64::from_bits(rng.next_u64()))
        .filter(|it| it.is_finite())
    {
        let text = run(
            &mut replica,
            &format!(r#"JSON.SET k $ [-1,"\"2\\",{number:e}]; JSON.GET k [2]"#),
        );
        assert_eq!(text.parse(), Ok(number));
    }
}

#[test]
fn invalid_or_oversized_input_is_rejected_and_changes_nothing() {
    let mut replica = TestReplica::new(1);
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    assert_eq!(
        run(
            &mut replica,
            &format!("JSON.SET deep $ {}; JSON.GET deep", nested(127))
        ),
        nested(127)
    );
    run(
        &mut replica,
        &format!(
            r#"JSON.SET k $ {{"a":[1,18446744073709551615],"s":["{}"]}}"#,
            "x".repeat(1 << 20)
        ),
    );
    replica.news();
    for (line, error) in [
        (
            "JSON.SET k $ {\"a\":".to_owned(),
            "EOF while parsing a value at line 1 column 5",
        ),
        (
            format!("JSON.SET k $ {}", nested(100_000)),
            "recursion limit exceeded at line 1 column 128",
        ),
        (format!("JSON.SET k $.a {}", nested(127)), "Nil"),
        (
            format!("JSON.ARRAPPEND k $.a 1 {}", nested(126)),
            "ERR recursion limit exceeded",
        ),
        (
            "JSON.NUMINCRBY k $.a[*] 1".to_owned(),
            "ERR numeric overflow",
        ),
        (
            format!("JSON.SET k $.{} 1", "n".repeat(70_000)),
            "its field or member is too long",
        ),
        (
            format!(
                "JSON.SET {} $ [{}0]",
                "k".repeat(32_000),
                "0,".repeat(20_000)
            ),
            "too large for one command",
        ),
        (
            format!("JSON.GET k $[?{}", "(".repeat(100_000)),
            "fewer nested filters",
        ),
        (
            format!("JSON.GET k $.s[?{}@==1]", "@==1||".repeat(3000)),
            "visits too many values",
        ),
        (
            format!("JSON.GET deep INDENT {}", "x".repeat(100_000)),
            "exceeds maximum allowed size",
        ),
        (
            "BF.RESERVE f 1e-300 1000000000".to_owned(),
            "Insufficient memory",
        ),
    ] {
        let reply = run(&mut replica, &line);
        assert!(reply.contains(error), "{line:.40}: {reply:.80}");
        assert!(replica.news().is_empty(), "{line:.40}");
    }
}

#[test]
fn a_fuzzed_path_is_refused_or_selects_values_of_the_document() {
    let paths = [
        "$.a[0,-1].b",
        "$..*[1:-1:2]",
        "b.c-d",
        r#"$["é",'b\'']"#,
        "$.a[99999999999999999999:]",
        "$..[?(@.b =~ '^x.*' || (@ >= -2.5 && @ != $.a[0]))]",
        "$[?@[?@ == null]]",
    ];
    let mut replica = TestReplica::new(1);
    run(&mut replica, &format!("JSON.SET k $ {DOCUMENT}"));
    let parse = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    let mut all = parse(&run(&mut replica, "JSON.GET k $..*"))
        .as_array()
        .unwrap()
        .clone();
    all.push(parse(DOCUMENT));
    let mut accepted = 0;
    for path in mutations(&paths) {
        let reply = call(&mut replica, &[b"JSON.GET", b"k", &path]);
        if !reply.is_error() {
            let found = parse(&shown(&reply));
            assert!(
                all.contains(&found) || found.as_array().unwrap().iter().all(|it| all.contains(it)),
                "{found}"
            );
            accepted += 1;
        }
    }
    assert!(accepted > 100, "{accepted}");
}

#[test]
fn fuzzed_text_is_stored_if_and_only_if_it_is_valid_json() {
    for text in mutations(&[DOCUMENT, r#"[0.5,"\ud83d\ude00\n",{},{"":1,"":2}]"#]) {
        let mut replica = TestReplica::new(1);
        call(&mut replica, &[b"JSON.SET", b"k", b"$", &text]);
        // serde_json itself is not exact in the last digits of floats.
        let parse = |text: &[u8]| serde_json::from_slice(text).ok().map(with_short_floats);
        assert_eq!(
            parse(run(&mut replica, "JSON.GET k").as_bytes()),
            parse(&text),
            "{}",
            text.escape_ascii()
        );
    }
}

fn with_short_floats(value: serde_json::Value) -> serde_json::Value {
    use serde_json::Value;
    match value {
        Value::Array(items) => items.into_iter().map(with_short_floats).collect(),
        Value::Object(members) => members
            .into_iter()
            .map(|(name, it)| (name, with_short_floats(it)))
            .collect(),
        _ if value.is_f64() => (value.as_f64().unwrap() as f32).into(),
        _ => value,
    }
}

#[test]
fn a_fuzzed_dump_or_bloom_header_is_rejected_or_yields_a_usable_key() {
    let mut source = TestReplica::new(1);
    run(&mut source, "BF.INSERT k CAPACITY 1 ITEMS a b");
    let filter = dump(&mut source).unwrap();
    let mut values = ENCODINGS
        .map(|(version, fields, _)| json_value(version, fields))
        .to_vec();
    values.push(filter[..filter.len() - 10].to_vec());
    for value in mutations(&values) {
        let mut replica = TestReplica::new(1);
        let is_restored = restore(&mut replica, &sealed(&value)) == "OK";
        assert_eq!(dump(&mut replica).is_some(), is_restored);
        run(&mut replica, "BF.MADD k c d e");
    }
    let Reply::Array(first) = source.run("BF.SCANDUMP k 0") else {
        panic!("an array")
    };
    let Reply::Bulk(header) = &first[1] else {
        panic!("a chunk")
    };
    for header in mutations(&[header]) {
        let mut replica = TestReplica::new(1);
        if !call(&mut replica, &[b"BF.LOADCHUNK", b"k", b"1", &header]).is_error()
            && run(&mut replica, "BF.ADD k c") == "1"
        {
            assert_eq!(run(&mut replica, "BF.MADD k d e f; BF.EXISTS k c"), "1");
        }
    }
}
