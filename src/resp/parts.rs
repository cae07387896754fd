//! Accessors for the parts of a reply. A part that is missing or of another type reads as empty.

use super::Reply;

/// Returns a scalar reply as text, or an empty string for other replies.
pub fn text(reply: &Reply) -> String {
    match reply {
        Reply::Simple(text) | Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        Reply::Int(number) => number.to_string(),
        Reply::Double(number) => number.to_string(),
        Reply::Bool(yes) => yes.to_string(),
        _ => String::new(),
    }
}

/// Returns a field of a map; nil if there is none.
pub fn field<'a>(map: &'a Reply, name: &str) -> &'a Reply {
    const NIL: &Reply = &Reply::Nil;
    let Reply::Map(pairs) = map else { return NIL };
    let found = pairs
        .iter()
        .find(|(key, _)| matches!(key, Reply::Simple(key) | Reply::Bulk(key) if key == name));
    found.map_or(NIL, |(_, value)| value)
}

pub fn items(reply: &Reply) -> &[Reply] {
    if let Reply::Array(items) = reply {
        items
    } else {
        &[]
    }
}

pub fn int(reply: &Reply) -> Option<i64> {
    if let Reply::Int(number) = reply {
        Some(*number)
    } else {
        None
    }
}
