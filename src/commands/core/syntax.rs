//! Parses a command's syntax string, in the notation of Redis' documentation, into the arguments of `COMMAND DOCS`.
//!
//! `[…]` is optional, `a | b` is a choice, `<…>` groups a choice, and `x [x ...]` is a repetition. Upper-case words are literal
//! tokens; other words are values. A token applies to the next value or, at the start of a bracket or alternative, to the whole
//! remainder.

use super::spec::{Group, Keys, Spec};

/// An argument's type in `COMMAND DOCS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArgumentKind {
    String,
    Integer,
    Double,
    Key,
    Pattern,
    /// Seconds or milliseconds since the epoch.
    UnixTime,
    /// A literal keyword without a value.
    PureToken,
    /// A choice among the nested arguments.
    OneOf,
    /// A sequence of nested arguments.
    Block,
}

impl ArgumentKind {
    /// Returns the type's name in `COMMAND DOCS`.
    pub fn name(self) -> &'static str {
        match self {
            ArgumentKind::String => "string",
            ArgumentKind::Integer => "integer",
            ArgumentKind::Double => "double",
            ArgumentKind::Key => "key",
            ArgumentKind::Pattern => "pattern",
            ArgumentKind::UnixTime => "unix-time",
            ArgumentKind::PureToken => "pure-token",
            ArgumentKind::OneOf => "oneof",
            ArgumentKind::Block => "block",
        }
    }
}

/// An argument as described by `COMMAND DOCS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Argument {
    /// The argument's name, in lower case.
    pub name: String,
    pub kind: ArgumentKind,
    /// The keyword that precedes the value, or that is the whole argument.
    pub token: Option<&'static str>,
    pub optional: bool,
    pub multiple: bool,
    /// Whether the token is repeated before each value.
    pub multiple_token: bool,
    /// The nested arguments of a choice or block.
    pub arguments: Vec<Argument>,
}

/// Parses a command's syntax string. An unclosed bracket extends to the end.
pub fn parse(spec: &Spec) -> Vec<Argument> {
    let mut words = words(spec.syntax).into_iter();
    let nodes = alternatives(&mut words).into_iter().next();
    Builder { spec }.sequence(&nodes.unwrap_or_default())
}

/// An element of a command's parsed syntax string: a word, `...`, an optional group or a choice.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Node {
    Word(&'static str),
    Dots,
    Optional(Vec<Vec<Node>>),
    Choice(Vec<Vec<Node>>),
}

impl Node {
    fn token(&self) -> Option<&'static str> {
        match self {
            Node::Word(word) if is_token(word) => Some(word),
            _ => None,
        }
    }

    /// Returns whether this syntax element begins with a keyword such as `EX`, even inside optional brackets.
    fn has_token(&self) -> bool {
        match self {
            Node::Optional(all) => all
                .iter()
                .any(|nodes| nodes.first().is_some_and(Node::has_token)),
            node => node.token().is_some(),
        }
    }
}

/// Returns whether a word is a literal token, that is, has no lower-case letters.
fn is_token(word: &str) -> bool {
    !word.bytes().any(|byte| byte.is_ascii_lowercase())
}

/// Splits a syntax string into words, brackets and bars.
fn words(syntax: &'static str) -> Vec<&'static str> {
    let mut words = Vec::new();
    for mut chunk in syntax.split_whitespace() {
        while let Some(at) = chunk.find(['[', ']', '<', '>', '|']) {
            let (word, rest) = chunk.split_at(at);
            let (bracket, rest) = rest.split_at(1);
            words.extend([word, bracket].into_iter().filter(|word| !word.is_empty()));
            chunk = rest;
        }
        words.extend(Some(chunk).filter(|word| !word.is_empty()));
    }
    words
}

/// Parses `|`-separated alternatives up to the closing bracket.
fn alternatives(words: &mut impl Iterator<Item = &'static str>) -> Vec<Vec<Node>> {
    let mut all = Vec::new();
    let mut nodes = Vec::new();
    while let Some(word) = words.next() {
        match word {
            "]" | ">" => break,
            "|" => all.push(std::mem::take(&mut nodes)),
            "[" => nodes.push(Node::Optional(alternatives(words))),
            "<" => nodes.push(Node::Choice(alternatives(words))),
            "..." => nodes.push(Node::Dots),
            word => nodes.push(Node::Word(word)),
        }
    }
    all.push(nodes);
    all
}

/// Converts a syntax tree to argument descriptions.
struct Builder<'a> {
    spec: &'a Spec,
}

impl Builder<'_> {
    fn sequence(&self, nodes: &[Node]) -> Vec<Argument> {
        let mut out = Vec::new();
        let mut rest = nodes;
        while let [first, after @ ..] = rest {
            rest = after;
            match (first, after) {
                (Node::Dots, _) => {}
                (Node::Optional(all), _) if let [body @ .., Node::Dots] = &all[0][..] => {
                    self.repeat(body, &mut out)
                }
                (Node::Optional(all), _) => out.push(Argument {
                    optional: true,
                    ..self.choice(all)
                }),
                (Node::Choice(all), _) => out.push(self.choice(all)),
                (Node::Word(token), [value, later @ ..]) if is_token(token) && takes(value) => {
                    out.push(with_token(
                        token,
                        self.sequence(std::slice::from_ref(value)),
                    ));
                    rest = later;
                }
                (Node::Word(token), _) if is_token(token) => out.push(pure_token(token)),
                (Node::Word(name), _) => out.push(leaf(name, self.kind(name))),
            }
        }
        out
    }

    /// Converts `[x ...]`: a repetition of the preceding `x` if there is one, otherwise an optional repeatable argument.
    fn repeat(&self, body: &[Node], out: &mut Vec<Argument>) {
        let body = self.sequence(body);
        let before = out.len().saturating_sub(body.len());
        let mut pairs = out[before..].iter().zip(&body);
        let repeats = pairs.all(|(one, other)| one.name == other.name && one.kind == other.kind)
            && out.len() >= body.len();
        let optional = !repeats;
        if repeats {
            out.truncate(before);
        }
        let multiple_token = repeats && body.first().is_some_and(|first| first.token.is_some());
        out.push(Argument {
            optional,
            multiple: true,
            multiple_token,
            ..together(body)
        });
    }

    /// Converts alternatives to a `OneOf` argument. A single alternative is not wrapped.
    fn choice(&self, all: &[Vec<Node>]) -> Argument {
        let multiple = matches!(all, [_, .., last] if last.last() == Some(&Node::Dots));
        let mut arguments: Vec<Argument> =
            all.iter().map(|nodes| self.alternative(nodes)).collect();
        match arguments.len() {
            1 => arguments.remove(0),
            _ => Argument {
                multiple,
                ..group(ArgumentKind::OneOf, arguments)
            },
        }
    }

    /// Converts one alternative to a single argument.
    fn alternative(&self, nodes: &[Node]) -> Argument {
        let Some((token, values)) = nodes
            .split_first()
            .and_then(|(first, rest)| Some((first.token()?, rest)))
        else {
            return together(self.sequence(nodes));
        };
        if let [values @ .., Node::Optional(all)] = values
            && let [body @ .., Node::Dots] = &all[0][..]
            && body == &nodes[..nodes.len() - 1]
        {
            let once = with_token(token, self.sequence(values));
            return Argument {
                multiple: true,
                multiple_token: true,
                ..once
            };
        }
        match values {
            [] | [Node::Dots] => pure_token(token),
            [next, ..] if next.has_token() => together(self.sequence(nodes)),
            _ => with_token(token, self.sequence(values)),
        }
    }

    fn kind(&self, name: &str) -> ArgumentKind {
        let mut declared = self.spec.argument_kinds.iter();
        if let Some((_, kind)) = declared.find(|(known, _)| *known == name) {
            return *kind;
        }
        match name {
            "key" | "newkey" | "source" | "destination" | "key1" | "key2" | "destkey"
            | "sourcekey" | "dst" | "src"
                if !matches!(self.spec.keys, Keys::None) =>
            {
                ArgumentKind::Key
            }
            "longitude" | "latitude" | "radius" | "width" | "height" | "score" | "float" => {
                ArgumentKind::Double
            }
            "timeout" if matches!(self.spec.group, Group::List | Group::SortedSet) => {
                ArgumentKind::Double
            }
            "pattern" => ArgumentKind::Pattern,
            "unix-time-seconds" | "unix-time-milliseconds" => ArgumentKind::UnixTime,
            "value" if self.spec.group == Group::Bitmap => ArgumentKind::Integer,
            "start" | "end" if self.spec.group == Group::Stream => ArgumentKind::String,
            name if INTEGERS.contains(&name) => ArgumentKind::Integer,
            _ => ArgumentKind::String,
        }
    }
}

/// The argument names that `COMMAND DOCS` reports with the type `integer`.
const INTEGERS: &[&str] = &[
    "integer",
    "maxage",
    "numids",
    "ttl",
    "frequency",
    "entries-added",
    "entries-read",
    "ms",
    "num-vertices",
    "numkeys",
    "limit",
    "numfields",
    "bit",
    "bits",
    "client-id",
    "cluster-bus-port",
    "config-epoch",
    "count",
    "cursor",
    "decrement",
    "destination-db",
    "db",
    "end",
    "end-slot",
    "increment",
    "index",
    "index1",
    "index2",
    "len",
    "min-match-len",
    "milliseconds",
    "numlocal",
    "num-matches",
    "numreplicas",
    "offset",
    "port",
    "protover",
    "rank",
    "seconds",
    "slot",
    "start",
    "weight",
    "start-slot",
    "stop",
    "timeout",
    "version",
];

/// Returns whether a syntax element can be the value of a preceding keyword, like `seconds` in `EX seconds`.
fn takes(value: &Node) -> bool {
    match value {
        Node::Word(word) => !is_token(word),
        Node::Choice(_) => true,
        Node::Optional(_) | Node::Dots => false,
    }
}

fn leaf(name: &str, kind: ArgumentKind) -> Argument {
    Argument {
        name: name.to_lowercase(),
        kind,
        token: None,
        optional: false,
        multiple: false,
        multiple_token: false,
        arguments: Vec::new(),
    }
}

fn pure_token(token: &'static str) -> Argument {
    Argument {
        token: Some(token),
        ..leaf(token, ArgumentKind::PureToken)
    }
}

fn with_token(token: &'static str, values: Vec<Argument>) -> Argument {
    Argument {
        token: Some(token),
        ..together(values)
    }
}

/// Combines several arguments into one of type `block`. A single argument is returned unchanged.
fn together(mut arguments: Vec<Argument>) -> Argument {
    if arguments.len() == 1 {
        arguments.remove(0)
    } else {
        group(ArgumentKind::Block, arguments)
    }
}

fn group(kind: ArgumentKind, arguments: Vec<Argument>) -> Argument {
    let names: Vec<&str> = arguments.iter().map(|it| it.name.as_str()).collect();
    let name = names.join("_");
    Argument {
        arguments,
        ..leaf(&name, kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::spec::{Group, Handler};
    use crate::everything;

    /// Formats arguments compactly as `TOKEN:name.kind`, with `?` for optional, `*` for repeated and `**` for a repeated token.
    fn short(arguments: &[Argument]) -> String {
        let one = |argument: &Argument| {
            let mut text = String::new();
            let marks = [
                (argument.optional, "?"),
                (argument.multiple, "*"),
                (argument.multiple_token, "*"),
            ];
            marks
                .into_iter()
                .filter(|(set, _)| *set)
                .for_each(|(_, mark)| text.push_str(mark));
            text.push_str(argument.token.unwrap_or(""));
            text.push_str(&match argument.kind {
                ArgumentKind::PureToken => String::new(),
                ArgumentKind::OneOf => {
                    format!("<{}>", short(&argument.arguments).replace(' ', "|"))
                }
                ArgumentKind::Block => format!("({})", short(&argument.arguments)),
                kind => format!(":{}.{}", argument.name, &kind.name()[..1]),
            });
            text
        };
        arguments.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    fn check(syntax: &'static str, expected: &str) {
        let spec = Spec::new("TEST", syntax, Group::String, Handler::Container).keys(Keys::FIRST);
        assert_eq!(short(&parse(&spec)), expected, "{syntax}");
    }

    #[test]
    fn command_syntax_parser_reads_required_optional_and_alternative_arguments() {
        check("", "");
        check("key value", ":key.k :value.s");
        check("[message]", "?:message.s");
        check("<ON | OFF>", "<ON|OFF>");
        check("[username] password", "?:username.s :password.s");
        check(
            "key seconds [NX | XX | GT | LT]",
            ":key.k :seconds.i ?<NX|XX|GT|LT>",
        );
        check(
            "key value [NX | XX] [GET] [EX seconds | PXAT unix-time-milliseconds | KEEPTTL]",
            ":key.k :value.s ?<NX|XX> ?GET ?<EX:seconds.i|PXAT:unix-time-milliseconds.u|KEEPTTL>",
        );
    }

    #[test]
    fn parses_repeated_arguments() {
        check("key [key ...]", "*:key.k");
        check("key value [key value ...]", "*(:key.k :value.s)");
        check("command [arg ...]", ":command.s ?*:arg.s");
        check("[section [section ...]]", "?*:section.s");
        check("[ID client-id [client-id ...]]", "?*ID:client-id.i");
        check("[PREFIX prefix [PREFIX prefix ...]]", "?**PREFIX:prefix.s");
        check(
            "path [CONFIG name value [CONFIG name value ...]]",
            ":path.s ?**CONFIG(:name.s :value.s)",
        );
    }

    #[test]
    fn command_syntax_parser_groups_a_keyword_with_the_arguments_that_follow_it() {
        check(
            "R index W name command [arg ...]",
            "R:index.i W:name.s :command.s ?*:arg.s",
        );
        check(
            "[protover [AUTH username password] [SETNAME clientname]]",
            "?(:protover.i ?AUTH(:username.s :password.s) ?SETNAME:clientname.s)",
        );
        check("<host port | NO ONE>", "<(:host.s|:port.i)|(NO|ONE)>");
        check(
            "[TO host port [FORCE]] [ABORT]",
            "?TO(:host.s :port.i ?FORCE) ?ABORT",
        );
        check("[TYPE <NORMAL | PUBSUB>]", "?TYPE<NORMAL|PUBSUB>");
        check(
            "<ip:port | <[ID client-id] | [SKIPME <YES | NO>] ...>>",
            "<:ip:port.s|*<?ID:client-id.i|?SKIPME<YES|NO>>>",
        );
    }

    #[test]
    fn parser_tolerates_unbalanced_brackets() {
        check("[a <b", "?(:a.s :b.s)");
        check("a ] b", ":a.s");
        check("... [...] >", "*()");
    }

    #[test]
    fn every_declared_syntax_has_balanced_brackets() {
        for spec in everything() {
            let count = |bracket: char| spec.syntax.matches(bracket).count();
            assert_eq!(
                (count('['), count('<')),
                (count(']'), count('>')),
                "{}",
                spec.full_name()
            );
        }
    }
}
