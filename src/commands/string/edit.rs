//! Parts of strings: STRLEN, GETRANGE, SETRANGE and APPEND.

use std::ops::Range;

use super::{kept, reply_with};
use crate::core::call::{Call, from_front, int_reply};
use crate::core::errors::{Answer, CommandError, TOO_LONG};
use redynamo_base::limits::MAX_STRING_BYTES;
use redynamo_model::{Draft, View};

pub(super) fn strlen(call: &Call, view: &mut View) -> Answer {
    Ok(int_reply(
        view.string(call.arg(1))?.map_or(0, |text| text.len()),
    ))
}

pub(super) fn getrange(call: &Call, view: &mut View) -> Answer {
    let (start, end) = (call.int(2)?, call.int(3)?);
    let text = view.string(call.arg(1))?.unwrap_or_default();
    reply_with(view, &text, span(text.len(), start, end))
}

/// Clamps the inclusive range `start..=end` to a string of `len` bytes. Negative offsets count from the end.
fn span(len: usize, start: i64, end: i64) -> Range<usize> {
    // Without this check, a reversed range before the start would be clamped to the first byte.
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let len = len as i64;
    let start = from_front(start, len).max(0);
    let after = from_front(end, len).max(0).saturating_add(1).min(len);
    match (usize::try_from(start), usize::try_from(after)) {
        (Ok(start), Ok(after)) if start < after => start..after,
        _ => 0..0,
    }
}

pub(super) fn append(call: &Call, draft: &mut Draft) -> Answer {
    let (key, added) = (call.arg(1), call.arg(2));
    let old = draft.string(key)?.map_or(0, |text| text.len());
    allowed_length(old, added.len())?;
    Ok(int_reply(draft.write_ranges(key, &[(old, kept(added))])?))
}

pub(super) fn setrange(call: &Call, draft: &mut Draft) -> Answer {
    let (key, value) = (call.arg(1), call.arg(3));
    let offset = usize::try_from(call.int(2)?).map_err(|_| "ERR offset is out of range")?;
    let old = draft.string(key)?.unwrap_or_default();
    // An empty value writes nothing and does not create the key.
    if value.is_empty() {
        return Ok(int_reply(old.len()));
    }
    allowed_length(offset, value.len())?;
    Ok(int_reply(
        draft.write_ranges(key, &[(offset, kept(value))])?,
    ))
}

fn allowed_length(have: usize, more: usize) -> Result<usize, CommandError> {
    have.checked_add(more)
        .filter(|len| *len <= MAX_STRING_BYTES)
        .ok_or(TOO_LONG.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn getrange_bounds_match_a_byte_by_byte_model(text: Vec<u8>, start in -12i64..12, end in -12i64..12) {
            let len = text.len() as i64;
            let place = |at: i64| if at < 0 { (at + len).max(0) } else { at };
            let reversed = start < 0 && end < 0 && start > end;
            let walk: Vec<u8> = (0..len)
                .filter(|at| !reversed && place(start) <= *at && *at <= place(end))
                .map(|at| text[at as usize])
                .collect();
            prop_assert_eq!(&text[span(text.len(), start, end)], walk);
        }

        #[test]
        fn extreme_range_bounds_do_not_overflow(text: Vec<u8>, start: i64, end: i64) {
            prop_assert!(span(text.len(), start, end).end <= text.len());
        }
    }
}
