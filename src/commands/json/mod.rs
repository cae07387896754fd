//! JSON documents: the `JSON.*` commands of Redis 8. `stored_form` describes the rows.

pub mod arguments;
mod assignments;
mod conventions;
mod document;
mod editor;
mod json_value;
mod jsonpath;
mod queries;
mod selection;
mod stored_form;
mod updates;

pub(super) use self::assignments::restore_document;
pub(super) use self::document::sibling_documents;
pub use self::json_value::Json;
pub use self::selection::JsonPath;
pub(super) use self::stored_form::JsonRows;
use super::core::notify::Events;
use super::core::spec::{Combine, Flags, Group, Handler, Keys, ReadFn, Spec, WriteFn};
use super::help;
use crate::core::kind;

const SINCE: &str = "8.0.0";
const BY_VALUES: &str = "O(N), N the number of values that are visited, returned or changed";

pub static TABLE: &[Spec] = &[
    write(
        "JSON.ARRAPPEND",
        "key path value [value ...]",
        updates::arrappend,
    )
    .kind(kind::merges)
    .json_doc("Appends values to JSON arrays.")
    .flags(Flags::DENYOOM)
    .events(Events::Edits("json.arrappend")),
    read(
        "JSON.ARRINDEX",
        "key path value [start [stop]]",
        queries::arrindex,
    )
    .json_doc("Finds a value in JSON arrays."),
    write(
        "JSON.ARRINSERT",
        "key path index value [value ...]",
        updates::arrinsert,
    )
    .kind(kind::decides)
    .json_doc("Inserts values into JSON arrays.")
    .flags(Flags::DENYOOM)
    .events(Events::Edits("json.arrinsert")),
    read("JSON.ARRLEN", "key [path]", queries::arrlen)
        .json_doc("Returns the lengths of JSON arrays."),
    write("JSON.ARRPOP", "key [path [index]]", updates::arrpop)
        .kind(kind::decides)
        .json_doc("Removes and returns an element of JSON arrays.")
        .events(Events::Edits("json.arrpop")),
    write("JSON.ARRTRIM", "key path start stop", updates::arrtrim)
        .kind(kind::decides)
        .json_doc("Trims JSON arrays to the elements within a range of indexes.")
        .events(Events::Edits("json.arrtrim")),
    write("JSON.CLEAR", "key [path]", assignments::clear)
        .kind(kind::merges)
        .json_doc("Empties JSON arrays and objects, and sets numbers to 0.")
        .events(Events::Edits("json.clear")),
    Spec::new("JSON.DEBUG", "", Group::Json, Handler::Container)
        .doc(
            "A container for commands that inspect JSON documents.",
            SINCE,
            "Depends on subcommand.",
        )
        .children(DEBUG),
    write("JSON.DEL", "key [path]", assignments::del)
        .kind(kind::merges)
        .json_doc("Deletes JSON values.")
        .events(Events::Edits("json.del")),
    write("JSON.FORGET", "key [path]", assignments::del)
        .kind(kind::merges)
        .json_doc("An alias of JSON.DEL.")
        .events(Events::Edits("json.del")),
    read(
        "JSON.GET",
        "key [INDENT indent] [NEWLINE newline] [SPACE space] [path [path ...]]",
        queries::get,
    )
    .json_doc("Returns JSON values as text."),
    write(
        "JSON.MERGE",
        "key path value [FORMAT format]",
        assignments::merge,
    )
    .kind(kind::merges)
    .json_doc("Applies a merge patch to JSON values.")
    .flags(Flags::DENYOOM)
    .events(Events::Edits("json.merge")),
    read("JSON.MGET", "key [key ...] path", queries::mget)
        .json_doc("Returns the values at a path in several JSON documents.")
        .keys(Keys::between(1, -2)),
    write(
        "JSON.MSET",
        "key path value [key path value ...]",
        assignments::mset,
    )
    .kind(kind::merges)
    .json_doc("Sets values in several JSON documents.")
    .flags(Flags::DENYOOM)
    .keys(Keys::Range {
        first: 1,
        last: -1,
        step: 3,
    })
    .split(Combine::AllOk)
    .events(Events::Edits("json.mset")),
    write("JSON.NUMINCRBY", "key path value", updates::numincrby)
        .kind(kind::decides)
        .json_doc("Increments JSON numbers.")
        .events(Events::Edits("json.numincrby")),
    write("JSON.NUMMULTBY", "key path value", updates::nummultby)
        .kind(kind::decides)
        .json_doc("Multiplies JSON numbers.")
        .events(Events::Edits("json.nummultby")),
    write("JSON.NUMPOWBY", "key path value", updates::numpowby)
        .kind(kind::decides)
        .json_doc("Raises JSON numbers to a power.")
        .events(Events::Edits("json.numpowby")),
    read("JSON.OBJKEYS", "key [path]", queries::objkeys)
        .json_doc("Returns the member names of JSON objects."),
    read("JSON.OBJLEN", "key [path]", queries::objlen)
        .json_doc("Counts the members of JSON objects."),
    read("JSON.RESP", "key [path]", queries::resp)
        .json_doc("Returns JSON values as nested replies."),
    write(
        "JSON.SET",
        "key path value [NX | XX] [FPHA <BF16 | FP16 | FP32 | FP64>]",
        assignments::set,
    )
    .kind(kind::by_options_from::<4>)
    .json_doc("Sets a JSON document, or values in it.")
    .flags(Flags::DENYOOM)
    .events(Events::Edits("json.set")),
    write("JSON.STRAPPEND", "key [path] value", updates::strappend)
        .kind(kind::decides)
        .json_doc("Appends to JSON strings.")
        .flags(Flags::DENYOOM)
        .events(Events::Edits("json.strappend")),
    read("JSON.STRLEN", "key [path]", queries::strlen)
        .json_doc("Returns the lengths of JSON strings."),
    write("JSON.TOGGLE", "key path", updates::toggle)
        .kind(kind::decides)
        .json_doc("Negates JSON booleans.")
        .events(Events::Edits("json.toggle")),
    read("JSON.TYPE", "key [path]", queries::type_of).json_doc("Returns the types of JSON values."),
];

static DEBUG: &[Spec] = &[
    help::spec("JSON.DEBUG", Group::Json, SINCE),
    read("MEMORY", "key [path]", queries::memory)
        .of("JSON.DEBUG")
        .json_doc("Returns the stored size of JSON values in bytes.")
        .keys(Keys::at(2)),
];

impl Spec {
    /// Documents a JSON command. All have the same version and complexity.
    const fn json_doc(self, summary: &'static str) -> Spec {
        self.doc(summary, SINCE, BY_VALUES)
    }
}

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::Json, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Json, Handler::Write(run))
        .keys(Keys::FIRST)
        .access(&[&["RW", "access", "update"]])
}
