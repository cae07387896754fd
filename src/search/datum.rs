//! The values that results hold, sort by and compute with.

use std::cmp::Ordering;

use bytes::{BufMut, Bytes};

use redynamo_base::codec::DecodeError;
use redynamo_base::num::{format_significant, parse_f64};
use redynamo_base::wire::wire;
use redynamo_commands::json::Json;
use redynamo_resp::Reply;

#[derive(Debug, Clone)]
pub enum Datum {
    Null,
    Number(f64),
    Text(Bytes),
    /// Only an aggregation makes lists, so they are never stored or sent. They do not nest.
    List(Vec<Datum>),
    /// The values of a JSON path in dialect 3. The reply shows the text of them all, but the stages see only the first.
    Selected {
        shown: Bytes,
        first: Box<Datum>,
    },
}

/// Values with their names, in the order of the reply.
pub type ResultRow = Vec<(Bytes, Datum)>;

pub(super) fn column<'a>(row: &'a ResultRow, name: &[u8]) -> Option<&'a Datum> {
    row.iter().find(|it| it.0 == name).map(|it| &it.1)
}

pub(super) fn set_column(row: &mut ResultRow, name: &Bytes, value: Datum) {
    match row.iter_mut().find(|it| it.0 == name) {
        Some(known) => known.1 = value,
        None => row.push((name.clone(), value)),
    }
}

/// Orders two sort keys. A missing one comes last in both directions.
pub(super) fn compare_sort_keys(
    one: Option<&Datum>,
    other: Option<&Datum>,
    descends: bool,
) -> Ordering {
    match (one, other) {
        (Some(one), Some(other)) if descends => other.cmp(one),
        (Some(one), Some(other)) => one.cmp(other),
        _ => one.is_none().cmp(&other.is_none()),
    }
}

impl Datum {
    pub(super) fn of_truth(truth: bool) -> Datum {
        Datum::Number(u8::from(truth).into())
    }

    pub(super) fn of_json(value: &Json) -> Datum {
        match value {
            Json::Null => Datum::Null,
            Json::Bool(truth) => Datum::of_truth(*truth),
            Json::String(text) => Datum::Text(text.clone().into()),
            other => other
                .as_f64()
                .map_or_else(|| Datum::Text(other.compact().into()), Datum::Number),
        }
    }

    /// Returns the first of a path's values, or its first item if that is an array.
    pub(super) fn of_first_item(values: &[Json]) -> Option<Datum> {
        match values.first()? {
            Json::Array(items) => items.first().map(Datum::of_json),
            first => Some(Datum::of_json(first)),
        }
    }

    /// Takes the text in which a shard sends the values of a JSON path.
    pub(super) fn select_first(&mut self) {
        if let Datum::Text(shown) = self
            && let Some(Json::Array(values)) = Json::of_compact(shown)
        {
            *self = Datum::Selected {
                shown: shown.clone(),
                first: Box::new(Datum::of_first_item(&values).unwrap_or(Datum::Null)),
            };
        }
    }

    /// Returns the value with which the stages compute.
    pub(super) fn plain(&self) -> &Datum {
        match self {
            Datum::Selected { first, .. } => first,
            plain => plain,
        }
    }

    pub(super) fn is_true(&self) -> bool {
        match self {
            Datum::Selected { first, .. } => first.is_true(),
            Datum::Null => false,
            Datum::Number(number) => *number != 0.0,
            Datum::Text(text) => !text.is_empty(),
            Datum::List(items) => !items.is_empty(),
        }
    }

    pub(super) fn number(&self) -> Option<f64> {
        match self.plain() {
            Datum::Number(number) => Some(*number),
            Datum::Text(text) => parse_f64(text),
            _ => None,
        }
    }

    pub(super) fn text(&self) -> Option<Bytes> {
        match self.plain() {
            Datum::Number(number) if number.is_nan() => Some("nan".into()),
            Datum::Number(number) if *number as i64 as f64 == *number => {
                Some((*number as i64).to_string().into())
            }
            Datum::Number(number) => Some(format_significant(*number, 12).into()),
            Datum::Text(text) => Some(text.clone()),
            _ => None,
        }
    }

    /// Returns the items of a list, or else the value itself.
    pub(super) fn items(&self) -> &[Datum] {
        match self {
            Datum::List(items) => items,
            one => std::slice::from_ref(one),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        2 * size_of::<Datum>()
            + match self {
                Datum::Text(text) => text.len(),
                Datum::List(items) => items.iter().map(Datum::memory_bytes).sum(),
                Datum::Selected { shown, first } => shown.len() + first.memory_bytes(),
                _ => 0,
            }
    }

    pub(super) fn to_reply(&self) -> Reply {
        match self {
            Datum::List(items) => Reply::array(items.iter().map(Datum::to_reply)),
            Datum::Selected { shown, .. } => Reply::Bulk(shown.clone()),
            other => Reply::bulk_or_nil(other.text()),
        }
    }

    fn type_number(&self) -> u8 {
        match self {
            Datum::Null => 0,
            Datum::Number(_) => 1,
            Datum::Text(_) => 2,
            Datum::List(_) => 3,
            Datum::Selected { first, .. } => first.type_number(),
        }
    }
}

impl Ord for Datum {
    fn cmp(&self, other: &Datum) -> Ordering {
        match (self.plain(), other.plain()) {
            // Adding zero makes -0 equal to 0.
            (Datum::Number(one), Datum::Number(other)) => (one + 0.0).total_cmp(&(other + 0.0)),
            (Datum::Text(one), Datum::Text(other)) => one.cmp(other),
            (Datum::List(one), Datum::List(other)) => one.cmp(other),
            _ => self.type_number().cmp(&other.type_number()),
        }
    }
}

impl PartialOrd for Datum {
    fn partial_cmp(&self, other: &Datum) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Datum {
    fn eq(&self, other: &Datum) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Datum {}

wire!(
    Datum,
    |it, out| {
        out.put_u8(it.type_number());
        match it.plain() {
            Datum::Number(number) => number.encode(out),
            Datum::Text(text) => text.encode(out),
            _ => {}
        }
    },
    |reader| match reader.u8()? {
        0 => Datum::Null,
        1 => Datum::Number(f64::decode(reader)?),
        2 => Datum::Text(reader.bytes()?),
        _ => return Err(DecodeError::Unknown("value of a search")),
    }
);
