//! Builds the replies of `COMMAND INFO` and `COMMAND DOCS` from the command tables. The full listings are built once per process.

use std::sync::LazyLock;

use bytes::Bytes;

use super::acl::{access_words, access_words_of_call, categories};
use super::all;
use super::core::call::signed;
use super::core::spec::{Combine, KeyByKey, KeySearch, Keys, Spec};
use super::core::syntax::{Argument, ArgumentKind, parse};
use redynamo_base::sort::IndirectSort;
use redynamo_resp::Reply;

/// All commands, without subcommands, in the order of their names.
pub fn commands() -> &'static [&'static Spec] {
    static ALL: LazyLock<Vec<&'static Spec>> = LazyLock::new(|| {
        let mut all: Vec<&'static Spec> = all().collect();
        all.sort_indirect_by_key(|spec| spec.name);
        all
    });
    &ALL
}

/// The reply to COMMAND.
pub(crate) fn all_entries() -> Reply {
    static ALL: LazyLock<Reply> =
        LazyLock::new(|| Reply::array(commands().iter().copied().map(entry)));
    ALL.clone()
}

/// The reply to COMMAND DOCS.
pub(crate) fn all_docs() -> Reply {
    static ALL: LazyLock<Reply> =
        LazyLock::new(|| Reply::Map(commands().iter().copied().map(named_docs).collect()));
    ALL.clone()
}

/// A command as COMMAND INFO describes it: name, arity, flags, first, last, step, ACL categories, tips, key
/// specifications, subcommands.
pub fn entry(spec: &Spec) -> Reply {
    let (first, last, step) = range(spec);
    let categories = categories(spec)
        .into_iter()
        .map(|category| Reply::Simple(format!("@{category}").into()));
    Reply::array([
        Reply::bulk(spec.full_name()),
        Reply::Int(spec.arity.into()),
        Reply::Set(spec.flags.names().map(Reply::status).collect()),
        Reply::Int(first),
        Reply::Int(last),
        Reply::Int(step),
        Reply::Set(categories.collect()),
        Reply::Set(tips(spec).map(Reply::bulk_static).collect()),
        Reply::Set(key_specs(spec)),
        match shown_children(spec) {
            [] => Reply::Set(Vec::new()),
            children => Reply::array(children.iter().map(entry)),
        },
    ])
}

/// Returns the subcommands to list. As in Redis, those of system commands are hidden.
fn shown_children(spec: &Spec) -> &'static [Spec] {
    if spec.internal { &[] } else { spec.children }
}

/// A command's full name with its documentation.
pub fn named_docs(spec: &'static Spec) -> (Reply, Reply) {
    (Reply::bulk(spec.full_name()), docs(spec))
}

fn docs(spec: &'static Spec) -> Reply {
    let mut pairs = vec![
        ("summary", Reply::bulk_static(spec.summary)),
        ("since", Reply::bulk_static(spec.since)),
        ("group", Reply::bulk_static(spec.group.name())),
    ];
    if !spec.complexity.is_empty() {
        pairs.push(("complexity", Reply::bulk_static(spec.complexity)));
    }
    let flags = [
        (spec.deprecated.is_some(), "deprecated"),
        (spec.internal, "syscmd"),
    ];
    pairs.extend(set_flags(&flags).map(|set| ("doc_flags", set)));
    if let Some((since, instead)) = spec.deprecated {
        pairs.push(("deprecated_since", Reply::bulk_static(since)));
        pairs.push(("replaced_by", Reply::bulk_static(instead)));
    }
    let arguments = parse(spec);
    if !arguments.is_empty() {
        // Compute each argument's `key_spec_index`. Counting top-level key arguments suffices: no command with several key
        // specifications has a key inside a nested argument.
        let mut keys = 0;
        let arguments = arguments.into_iter().map(|one| {
            let at = if spec.access.len() > 1 { keys } else { 0 };
            keys += i64::from(one.kind == ArgumentKind::Key);
            argument(one, at)
        });
        pairs.push(("arguments", Reply::array(arguments)));
    }
    if !shown_children(spec).is_empty() {
        let children = shown_children(spec).iter().map(named_docs);
        pairs.push(("subcommands", Reply::Map(children.collect())));
    }
    Reply::map(pairs)
}

/// Lists the flags that are set; `None` if there are none.
fn set_flags(all: &[(bool, &'static str)]) -> Option<Reply> {
    let names: Vec<_> = all.iter().filter(|it| it.0).map(|it| it.1).collect();
    (!names.is_empty()).then(|| flags(&names))
}

fn argument(argument: Argument, key_spec: i64) -> Reply {
    let mut pairs = vec![
        ("name", Reply::bulk(argument.name.clone())),
        ("type", Reply::bulk_static(argument.kind.name())),
    ];
    let parts = matches!(argument.kind, ArgumentKind::OneOf | ArgumentKind::Block);
    if !parts {
        pairs.push(("display_text", Reply::bulk(argument.name)));
    }
    if argument.kind == ArgumentKind::Key {
        pairs.push(("key_spec_index", Reply::Int(key_spec)));
    }
    if let Some(token) = argument.token {
        // The syntax string writes an empty token as `""`.
        pairs.push(("token", Reply::bulk_static(token.trim_matches('"'))));
    }
    let flags = [
        (argument.optional, "optional"),
        (argument.multiple, "multiple"),
        (argument.multiple_token, "multiple_token"),
    ];
    pairs.extend(set_flags(&flags).map(|set| ("flags", set)));
    if parts {
        let nested = argument.arguments.into_iter();
        let nested = nested.map(|part| self::argument(part, key_spec));
        pairs.push(("arguments", Reply::array(nested)));
    }
    Reply::map(pairs)
}

/// Returns (first, last, step) of the keys at fixed positions, or zeros if there are none. Additional movable keys are ignored.
fn range(spec: &Spec) -> (i64, i64, i64) {
    let shortest = vec![Bytes::new(); spec.arity.unsigned_abs().into()];
    match spec.keys {
        Keys::Found(find, _) if let [only] = find(&shortest)[..] => (signed(only), signed(only), 1),
        Keys::Range { first, last, step } => (signed(first), last as i64, signed(step)),
        Keys::Counted { beside: true, .. } => (1, 1, 1),
        Keys::None | Keys::Counted { .. } | Keys::Found(..) => (0, 0, 0),
    }
}

/// Returns the command tips for `COMMAND INFO`: the declared ones, plus routing tips for multi-key commands.
fn tips(spec: &Spec) -> impl Iterator<Item = &'static str> {
    let derived: &[&str] = match spec.key_by_key {
        KeyByKey::Split(Combine::Sum) => &["request_policy:multi_shard", "response_policy:agg_sum"],
        KeyByKey::Split(Combine::AllOk) => &[
            "request_policy:multi_shard",
            "response_policy:all_succeeded",
        ],
        KeyByKey::Split(Combine::Interleave) => &["request_policy:multi_shard"],
        _ => &[],
    };
    spec.tips.iter().chain(derived).copied()
}

/// Returns the access flags (`RW`, `update` ...) of a call's key number `at`, as a reply.
pub(crate) fn access_of_call(spec: &Spec, args: &[Bytes], at: usize) -> Reply {
    flags(access_words_of_call(spec, args, at))
}

fn flags(words: &[&'static str]) -> Reply {
    Reply::Set(words.iter().copied().map(Reply::status).collect())
}

/// Returns the key specifications, one for each group of keys with the same access flags.
fn key_specs(spec: &Spec) -> Vec<Reply> {
    match spec.keys {
        Keys::None => Vec::new(),
        Keys::Found(_, searches) => searched(spec, searches),
        Keys::Counted { at, beside: false } => searched(spec, &[KeySearch::Counted(at, 1)]),
        Keys::Counted { at, .. } => searched(spec, &[KeySearch::At(1), KeySearch::Counted(at, 1)]),
        Keys::Range { first, last, .. } if spec.access.len() > 1 => (0..spec.access.len())
            .map(|at| {
                // Each key specification describes one key. If the number of keys is variable, the last one describes all
                // remaining keys.
                let last = if last < 0 && at + 1 == spec.access.len() {
                    last as i64
                } else {
                    0
                };
                let begin = index(first.saturating_add(at));
                key_spec(access_words(spec, at), begin, within(last, 1, 0))
            })
            .collect(),
        Keys::Range { first, last, step } => {
            // `lastkey` is relative to the first key, or to the end if negative.
            let last = if last < 0 {
                last as i64
            } else {
                (last as i64).saturating_sub(signed(first))
            };
            let find = within(last, signed(step), 0);
            vec![key_spec(access_words(spec, 0), index(first), find)]
        }
    }
}

fn searched(spec: &Spec, searches: &[KeySearch]) -> Vec<Reply> {
    let keyword = |word, from| {
        let word = ("keyword", Reply::bulk_static(word));
        typed("keyword", vec![word, ("startfrom", Reply::Int(from))])
    };
    let described = |(nth, search): (usize, &KeySearch)| {
        let (begin, find) = match *search {
            KeySearch::At(at) => (index(at), within(0, 1, 0)),
            KeySearch::Counted(at, step) => {
                let number = [("keynumidx", 0), ("firstkey", 1), ("keystep", signed(step))];
                let number = number.map(|(name, value)| (name, Reply::Int(value)));
                (index(at), typed("keynum", number.into()))
            }
            KeySearch::After(word, from) => (keyword(word, from), within(0, 1, 0)),
            KeySearch::AllAfter(word, from) => (keyword(word, from), within(-1, 1, 0)),
            KeySearch::HalfAfter(word, from) => (keyword(word, from), within(-1, 1, 2)),
            KeySearch::Unknown => (typed("unknown", Vec::new()), typed("unknown", Vec::new())),
        };
        let mut words = access_words(spec, nth).to_vec();
        // Flag a backward keyword search as `incomplete`: it can stop early, at a key whose name equals the keyword.
        words.extend(matches!(search, KeySearch::AllAfter(_, ..0)).then_some("incomplete"));
        key_spec(&words, begin, find)
    };
    searches.iter().enumerate().map(described).collect()
}

fn key_spec(access: &[&'static str], begin: Reply, find: Reply) -> Reply {
    Reply::map([
        ("flags", flags(access)),
        ("begin_search", begin),
        ("find_keys", find),
    ])
}

fn index(first: usize) -> Reply {
    typed("index", vec![("index", Reply::Int(signed(first)))])
}

fn within(last: i64, step: i64, limit: i64) -> Reply {
    let fields = [("lastkey", last), ("keystep", step), ("limit", limit)];
    let fields = fields.map(|(name, value)| (name, Reply::Int(value)));
    typed("range", fields.into())
}

fn typed(kind: &'static str, spec: Vec<(&'static str, Reply)>) -> Reply {
    Reply::map([
        ("type", Reply::bulk_static(kind)),
        ("spec", Reply::map(spec)),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn command_info_entry_has_ten_fields() {
        let mut bench = Bench::new();
        bench.check(
            "COMMAND INFO echo nosuch",
            "*2\r\n*10\r\n$4\r\necho\r\n:2\r\n*3\r\n+loading\r\n+stale\r\n+fast\r\n:0\r\n:0\r\n:0\r\n\
             *2\r\n+@fast\r\n+@connection\r\n*0\r\n*0\r\n*0\r\n$-1\r\n",
        );
        bench.run("HELLO 3");
        let keys = bench.run("COMMAND INFO memory|usage");
        assert!(keys.starts_with(
            "*1\r\n*10\r\n$12\r\nmemory|usage\r\n:-3\r\n~1\r\n+readonly\r\n:2\r\n:2\r\n:1\r\n"
        ));
        assert!(keys.ends_with(
            "~1\r\n%3\r\n$5\r\nflags\r\n~1\r\n+RO\r\n$12\r\nbegin_search\r\n%2\r\n$4\r\ntype\r\n$5\r\nindex\r\n\
             $4\r\nspec\r\n%1\r\n$5\r\nindex\r\n:2\r\n$9\r\nfind_keys\r\n%2\r\n$4\r\ntype\r\n$5\r\nrange\r\n$4\r\nspec\r\n\
             %3\r\n$7\r\nlastkey\r\n:0\r\n$7\r\nkeystep\r\n:1\r\n$5\r\nlimit\r\n:0\r\n~0\r\n"
        ));
    }

    #[test]
    fn command_docs_reply_has_the_redis_format() {
        let mut bench = Bench::new();
        bench.run("HELLO 3");
        bench.check(
            "COMMAND DOCS nosuch slaveof",
            "%1\r\n$7\r\nslaveof\r\n%8\r\n$7\r\nsummary\r\n$29\r\nThe former name of REPLICAOF.\r\n$5\r\nsince\r\n$5\r\n1.0.0\r\n\
             $5\r\ngroup\r\n$6\r\nserver\r\n$10\r\ncomplexity\r\n$4\r\nO(1)\r\n$9\r\ndoc_flags\r\n~1\r\n+deprecated\r\n\
             $16\r\ndeprecated_since\r\n$5\r\n5.0.0\r\n$11\r\nreplaced_by\r\n$11\r\n`REPLICAOF`\r\n$9\r\narguments\r\n*1\r\n\
             %3\r\n$4\r\nname\r\n$16\r\nhost_port_no_one\r\n$4\r\ntype\r\n$5\r\noneof\r\n$9\r\narguments\r\n*2\r\n\
             %3\r\n$4\r\nname\r\n$9\r\nhost_port\r\n$4\r\ntype\r\n$5\r\nblock\r\n$9\r\narguments\r\n*2\r\n\
             %3\r\n$4\r\nname\r\n$4\r\nhost\r\n$4\r\ntype\r\n$6\r\nstring\r\n$12\r\ndisplay_text\r\n$4\r\nhost\r\n\
             %3\r\n$4\r\nname\r\n$4\r\nport\r\n$4\r\ntype\r\n$7\r\ninteger\r\n$12\r\ndisplay_text\r\n$4\r\nport\r\n\
             %3\r\n$4\r\nname\r\n$6\r\nno_one\r\n$4\r\ntype\r\n$5\r\nblock\r\n$9\r\narguments\r\n*2\r\n\
             %4\r\n$4\r\nname\r\n$2\r\nno\r\n$4\r\ntype\r\n$10\r\npure-token\r\n$12\r\ndisplay_text\r\n$2\r\nno\r\n\
             $5\r\ntoken\r\n$2\r\nNO\r\n\
             %4\r\n$4\r\nname\r\n$3\r\none\r\n$4\r\ntype\r\n$10\r\npure-token\r\n$12\r\ndisplay_text\r\n$3\r\none\r\n\
             $5\r\ntoken\r\n$3\r\nONE\r\n",
        );
    }

    #[test]
    fn command_listing_is_sorted_and_has_no_duplicates() {
        assert!(commands().is_sorted_by(|one, other| one.name < other.name));
        let Reply::Array(entries) = all_entries() else {
            panic!("an array")
        };
        let Reply::Map(docs) = all_docs() else {
            panic!("a map")
        };
        assert_eq!(
            (entries.len(), docs.len()),
            (commands().len(), commands().len())
        );
    }
}
