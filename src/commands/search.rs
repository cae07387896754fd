//! The declarations of the `FT.*` commands. Their arguments can be understood only with the index, so `redynamo_search` parses them.

use bytes::Bytes;

use super::core::call::is_one_of;
use super::core::host::Host;
use super::core::requests::SearchCommand;
use super::core::spec::{ClusterCall, Flags, Group, Handler, Spec};
use crate::core::handling::Mark;
use crate::{Answer, Call, Session};
use redynamo_resp::Reply;

const CHANGES: Flags = Flags::WRITE.and(Flags::NOSCRIPT);
const BY_MATCHES: &str =
    "O(N), N the number of documents that match the most selective clause, or of vectors";

macro_rules! declare {
    ($name:literal, $syntax:literal, $command:ident, $flags:expr) => {
        Spec::new(
            $name,
            $syntax,
            Group::Search,
            Handler::Cluster(|_, _| Ok(ClusterCall::Search(SearchCommand::$command))),
        )
        .flags($flags)
    };
}

#[rustfmt::skip]
pub static TABLE: &[Spec] = &[
    declare!("FT._LIST", "", List, Flags::READONLY)
        .doc("Returns the names of all search indexes.", "8.0.0", "O(N), N the number of indexes")
        .categories(&["search", "admin"]),
    declare!("FT.AGGREGATE", "index query [option [option ...]]", Aggregate, Flags::READONLY)
        .doc("Groups, transforms and sorts the documents that match a query.", "8.0.0", BY_MATCHES)
        .categories(&["search", "read"]),
    declare!("FT.ALIASADD", "alias index", AddAlias, CHANGES)
        .doc("Gives a search index another name.", "8.0.0", "O(1)"),
    declare!("FT.ALIASDEL", "alias", DeleteAlias, CHANGES)
        .doc("Removes an alias of a search index.", "8.0.0", "O(1)"),
    declare!("FT.ALIASUPDATE", "alias index", UpdateAlias, CHANGES)
        .doc("Creates an alias, or moves it to another search index.", "8.0.0", "O(1)"),
    declare!("FT.ALTER", "index SCHEMA ADD field option [option ...]", Alter, CHANGES)
        .doc("Adds fields to a search index.", "8.0.0", "O(1), and O(N) in the background, N the number of keys"),
    Spec::new("FT.CONFIG", "<GET | SET> option [value]", Group::Search, Handler::Node(configure))
        .flags(Flags::ADMIN.and(Flags::NOSCRIPT))
        .mark(Mark::ChangesSettings)
        .doc("Returns or changes the options of search.", "8.0.0", "O(1)")
        .categories(&["search", "admin"]),
    declare!("FT.CREATE", "index option [option ...]", Create, CHANGES)
        .doc("Creates a search index on hashes or JSON documents.", "8.0.0", "O(1), and O(N) in the background, N the number of keys"),
    declare!("FT.CURSOR", "<READ | DEL> index cursor [COUNT count]", Cursor, Flags::READONLY)
        .doc("Returns or discards further rows of an aggregation.", "8.0.0", "O(N), N the number of rows")
        .categories(&["search", "read"]),
    declare!("FT.DROP", "index [KEEPDOCS]", DropWithDocuments, CHANGES)
        .mark(Mark::Flushes)
        .doc("Deletes a search index and its documents.", "8.0.0", "O(N), N the number of documents")
        .categories(&["search", "write", "dangerous"]),
    declare!("FT.DROPINDEX", "index [DD]", Drop, CHANGES)
        .mark(Mark::Flushes)
        .doc("Deletes a search index, and optionally its documents.", "8.0.0", "O(1), or O(N) with N documents")
        .categories(&["search", "write", "dangerous"]),
    declare!("FT.EXPLAIN", "index query [option [option ...]]", Explain, Flags::READONLY)
        .doc("Shows how a query is understood.", "8.0.0", "O(N), N the length of the query"),
    declare!("FT.EXPLAINCLI", "index query [option [option ...]]", ExplainInLines, Flags::READONLY)
        .doc("Shows how a query is understood, as a list of lines.", "8.0.0", "O(N), N the length of the query"),
    declare!("FT.HYBRID", "index SEARCH query VSIM field vector [option [option ...]]", Hybrid, Flags::READONLY)
        .doc("Ranks documents by both a query and the distance from a vector.", "8.4.0", BY_MATCHES)
        .categories(&["search", "read"]),
    declare!("FT.INFO", "index", Info, Flags::READONLY)
        .doc("Returns the definition, size and progress of a search index.", "8.0.0", "O(1)"),
    declare!("FT.SEARCH", "index query [option [option ...]]", Search, Flags::READONLY)
        .doc("Returns the documents that match a query.", "8.0.0", BY_MATCHES)
        .categories(&["search", "read"]),
    declare!("FT.TAGVALS", "index field", TagValues, Flags::READONLY)
        .doc("Returns the different tags of a field.", "8.0.0", "O(N), N the number of tags")
        .categories(&["search", "read", "dangerous"]),
];

#[derive(Clone, Copy)]
enum OptionValue {
    OfSetting(&'static str),
    Constant(&'static str),
}

const OPTIONS: [(&str, OptionValue); 13] = {
    use OptionValue::{Constant, OfSetting};
    [
        ("DEFAULT_DIALECT", OfSetting("search-default-dialect")),
        ("TIMEOUT", OfSetting("search-timeout")),
        ("ON_TIMEOUT", OfSetting("search-on-timeout")),
        ("DEFAULT_SCORER", OfSetting("search-default-scorer")),
        ("MINPREFIX", Constant("2")),
        ("MINSTEMLEN", Constant("4")),
        ("MAXEXPANSIONS", Constant("unlimited")),
        ("MAXPREFIXEXPANSIONS", Constant("unlimited")),
        ("MAXSEARCHRESULTS", Constant("1000000")),
        ("MAXAGGREGATERESULTS", Constant("unlimited")),
        ("MULTI_TEXT_SLOP", Constant("100")),
        ("CURSOR_MAX_IDLE", Constant("300000")),
        ("INDEX_CURSOR_LIMIT", Constant("128")),
    ]
};

fn configure(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let (action, name) = (&call.arg(1)[..], call.arg(2));
    let is_named = |it: &(&str, OptionValue)| is_one_of(name, &[it.0]);
    if is_one_of(action, &["GET"]) {
        let named = OPTIONS.into_iter().filter(|it| name == "*" || is_named(it));
        let pairs = Vec::from_iter(named.map(|(name, value)| {
            let value = match value {
                OptionValue::Constant(value) => Some(value.to_owned()),
                OptionValue::OfSetting(it) => host.config_get(&[it.into()]).pop().map(|it| it.1),
            };
            (Reply::status(name), Reply::bulk(value.unwrap_or_default()))
        }));
        let nested = pairs.iter().cloned().map(<[Reply; 2]>::from);
        let nested = Reply::array(nested.map(Reply::array));
        return Ok(Reply::by_protocol(nested, Reply::Map(pairs)));
    }
    let refuse =
        |what: &str| Err(format!("ERR {what} is not supported by redynamo's search").into());
    if !is_one_of(action, &["SET"]) {
        return refuse("This action of FT.CONFIG");
    }
    let Some((name, option)) = OPTIONS.into_iter().find(is_named) else {
        return refuse("This option of FT.CONFIG");
    };
    let invalid = || format!("SEARCH_VALUE_BAD Invalid {name} value");
    let [value] = call.cursor(3).rest() else {
        return Err(invalid().into());
    };
    match option {
        OptionValue::OfSetting(setting) => host
            .config_set(session, &[(Bytes::from(setting), value.clone())])
            .map_err(|_| invalid())?,
        OptionValue::Constant(it) if is_one_of(value, &[it]) => {}
        OptionValue::Constant("unlimited") if value == "-1" => {}
        OptionValue::Constant(_) => return refuse(&format!("Changing {name}")),
    }
    Ok(Reply::ok())
}
