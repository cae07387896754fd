//! Tests of encodings that no current server writes. `tests/cluster/import` tests the current encodings against real servers.

use super::*;

/// Parses `body` as a snapshot without a checksum, and returns its keys with their items.
fn read(body: &[u8]) -> Result<Vec<(SnapshotKey, Vec<Item>)>, RdbError> {
    let file = [b"REDIS0004", body, b"\xff"].concat();
    let mut reader = SnapshotReader::open(&file[..])?;
    let mut keys = Vec::new();
    while let Some(record) = reader.next_record()? {
        if let SnapshotRecord::Key(key) = record {
            keys.push((
                key,
                std::iter::from_fn(|| reader.next_item().transpose()).collect::<Result<_, _>>()?,
            ));
        }
    }
    Ok(keys)
}

#[test]
fn old_encodings_are_read_and_no_changed_byte_causes_a_panic() {
    let element = |text: &'static str| Item::Element(text.into());
    let scored = |member: &'static str, score| Item::Scored {
        member: member.into(),
        score,
    };
    let field = Item::Field {
        name: "f".into(),
        value: "vv".into(),
        expires: None,
    };
    for (body, items) in [
        (
            &b"\x01\x01k\x02\x01a\xc0\xfe"[..],
            vec![element("a"), element("-2")],
        ),
        (
            b"\x03\x01k\x02\x01a\x031.5\x01b\xff",
            vec![scored("a", 1.5), scored("b", f64::NEG_INFINITY)],
        ),
        (b"\x09\x01k\x09\x01\x01f\x02\x01vv?\xff", vec![field]),
        (
            b"\x0a\x01k\x10\x10\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf8\xff",
            vec![element("a"), element("7")],
        ),
    ] {
        assert_eq!(read(body).unwrap()[0].1, items);
        for (at, byte) in (0..body.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let _ = read(&[&body[..at], &[byte], &body[at + 1..]].concat());
        }
    }
}

#[test]
fn a_module_value_of_an_unknown_version_is_reported_and_skipped() {
    let module = b"\x07\x01j\x81\x45\xe2\x52\x38\xdf\x91\x2c\x09\x05\x02{}\x02\x07\x03\0\0\0\0\0";
    let keys = read(&[module, &b"\xfe\x02\xfd\x09\0\0\0\0\x01k\x01v"[..]].concat()).unwrap();
    assert_eq!(keys[0].0.kind, Type::Foreign("ReJSON-RL".into()));
    assert_eq!(
        keys[1].0,
        SnapshotKey {
            db: 2,
            name: "k".into(),
            kind: Type::Known(Kind::Text),
            expires: Some(9000)
        }
    );
}
