//! What the arguments of a JSON command mean without a document. An import needs this to judge logged commands.

use bytes::Bytes;

use super::json_value::Json;
use super::jsonpath::{Path, Selector};
use redynamo_base::narrow_float::FloatFormat;

/// The values that a path can select, in any document.
#[derive(Clone, Copy)]
pub struct PathReach {
    pub root: bool,
    /// Whether the path can select a member or element of the root.
    pub top_level: bool,
    /// Whether the path can select an element of an array.
    pub element: bool,
    pub several: bool,
}

impl PathReach {
    /// Returns `None` for a malformed path.
    pub fn of(path: &[u8]) -> Option<PathReach> {
        let selectors = Path(str::from_utf8(path).ok()?).parse().ok()?;
        let levels = selectors
            .iter()
            .filter(|it| !matches!(it, Selector::Descendants));
        Some(PathReach {
            root: selectors.is_empty(),
            top_level: levels.count() == 1,
            element: !matches!(selectors.last(), None | Some(Selector::Members(_))),
            several: !selectors.iter().all(Selector::is_single),
        })
    }
}

/// Returns the JSON text of the numbers that Redis holds after `JSON.SET key path text FPHA format`, with all their digits.
pub fn narrowed(text: &[u8], format: &[u8]) -> Option<Bytes> {
    let (text, format) = (str::from_utf8(text).ok()?, FloatFormat::named(format)?);
    let value = Json::parse(text, Some((format, FloatFormat::round))).ok()?;
    Some(value.compact().into())
}
