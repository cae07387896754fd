//! No type has too many methods, and the parts of the large types keep their state to themselves.

use std::collections::BTreeSet;

use super::source::{Source, Token, assert_none, group_length, item_length, sources};

/// The limit for all inherent `impl` blocks of a type together, without test code.
const MAX_METHODS: usize = 80;

/// The types that consist of parts, each with its crate. A part is a struct of that crate that one of the fields names.
const COMPOSED: &[(&str, &str)] = &[
    ("replica", "Replica"),
    ("replica", "RowReader"),
    ("replica", "RowWriter"),
    ("replica", "StepEvaluator"),
    ("replica", "AntiEntropy"),
    ("replica", "Reclaimer"),
    ("replication", "Router"),
    ("executor", "Executor"),
    ("server", "Server"),
    ("server", "Connection"),
];

/// Structs in those fields that are plain records, and may have public fields.
const RECORDS: &[&str] = &["Client", "Replicator", "DiskSpace"];

/// Composed types that belong to their whole crate. They would stand in its root, if the parts could import that without a circle.
const CRATE_WIDE: &[&str] = &["Server"];

/// The declaration of a type, or an inherent `impl` block.
struct Item<'a> {
    source: &'a Source,
    line: usize,
    name: &'a str,
    /// The tokens after the name.
    body: Vec<Token<'a>>,
}

impl Item<'_> {
    fn report(&self, problem: &str) -> String {
        self.source
            .report(self.line, &format!("'{}' {problem}", self.name))
    }

    fn mentions(&self, word: &str) -> bool {
        self.body.iter().any(|token| token.text == word)
    }

    fn methods(&self) -> usize {
        let open = self.body.iter().position(|token| token.text == "{");
        let mut rest = &self.body[open.map_or(0, |at| at + 1)..];
        let mut count = 0;
        while let [first, second, ..] = rest {
            count += usize::from(first.text == "fn" && second.text != "(");
            rest = &rest[group_length(rest)..];
        }
        count
    }
}

/// The types and inherent `impl` blocks of the shipped code.
#[derive(Default)]
struct Types<'a> {
    declarations: Vec<Item<'a>>,
    blocks: Vec<Item<'a>>,
}

impl<'a> Types<'a> {
    fn of(sources: &'a [Source]) -> Self {
        let mut types = Types::default();
        for source in sources.iter().filter(|source| !source.is_test()) {
            types.read(source, &shipped_tokens(source));
        }
        types
    }

    fn read(&mut self, source: &'a Source, mut rest: &[Token<'a>]) {
        while let Some(first) = rest.first() {
            if !matches!(first.text, "struct" | "enum" | "impl" | "fn") {
                rest = &rest[1..];
                continue;
            }
            let (tokens, after) = rest.split_at(item_length(rest));
            let item = |at: usize| Item {
                source,
                line: first.line,
                name: tokens[at].text,
                body: tokens[at + 1..].to_vec(),
            };
            match first.text {
                "fn" => {}
                "impl" => self.blocks.extend(inherent_type(tokens).map(item)),
                _ => self.declarations.push(item(1)),
            }
            rest = after;
        }
    }

    /// The type that a name means in a file. Of several with that name, it is the one with the most similar path.
    fn resolve(&self, name: &str, user: &Source) -> Option<&Item<'a>> {
        let named = self.declarations.iter().filter(|item| item.name == name);
        named.max_by_key(|item| {
            let pairs = item
                .source
                .module()
                .split('/')
                .zip(user.module().split('/'));
            (
                pairs.take_while(|(a, b)| a == b).count(),
                is_within(user, item.source),
            )
        })
    }

    fn blocks_of(&self, declared: &Item<'a>) -> Vec<&Item<'a>> {
        let belongs = |block: &&Item| {
            block.name == declared.name
                && self
                    .resolve(block.name, block.source)
                    .is_some_and(|it| std::ptr::eq(it, declared))
        };
        self.blocks.iter().filter(belongs).collect()
    }

    fn with_too_many_methods(&self) -> Vec<String> {
        let check = |declared: &Item<'a>| {
            let count: usize = self
                .blocks_of(declared)
                .into_iter()
                .map(Item::methods)
                .sum();
            (count > MAX_METHODS).then(|| declared.report(&format!("has {count} methods")))
        };
        self.declarations.iter().filter_map(check).collect()
    }

    /// Public fields and stray `impl` blocks of a composed type and its parts, and parts that hold the whole.
    fn broken_walls(&self, room: &str, name: &str) -> Vec<String> {
        let in_room = |item: &&Item| item.source.room() == Some(room);
        let Some(whole) = self
            .declarations
            .iter()
            .filter(in_room)
            .find(|item| item.name == name)
        else {
            return vec![format!("src/{room} declares no '{name}'")];
        };
        let parts = whole
            .body
            .iter()
            .filter_map(|token| self.resolve(token.text, whole.source))
            .filter(in_room);
        let mut found = Vec::new();
        for item in parts.chain([whole]) {
            let is_crate_wide = CRATE_WIDE.contains(&item.name);
            let is_open = if is_crate_wide {
                let is_public = |pair: &[Token]| pair[0].text == "pub" && pair[1].text != "(";
                item.body.windows(2).any(is_public)
            } else {
                item.mentions("pub")
            };
            if is_open && !RECORDS.contains(&item.name) {
                found.push(item.report("has a field that is not private"));
            }
            if item.name != name && item.mentions(name) {
                found.push(item.report(&format!("is a part of '{name}' and holds it")));
            }
            for block in self.blocks_of(item) {
                if !is_crate_wide && !is_within(block.source, item.source) {
                    found.push(block.report(&format!("belongs in {}", item.source.path)));
                }
            }
        }
        found
    }
}

/// Whether `source` is the file `home`, or lies in the folder of its submodules.
fn is_within(source: &Source, home: &Source) -> bool {
    let rest = source.module().strip_prefix(home.module());
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The tokens of a file without comments and without the items under `#[cfg(test)]`.
fn shipped_tokens(source: &Source) -> Vec<Token<'_>> {
    let all = source.code_tokens();
    let (mut rest, mut shipped) = (&all[..], Vec::new());
    while let Some(first) = rest.first() {
        let ahead = rest.iter().take(7).map(|token| token.text);
        if ahead.eq(["#", "[", "cfg", "(", "test", ")", "]"]) {
            rest = &rest[item_length(rest)..];
        } else {
            shipped.push(*first);
            rest = &rest[1..];
        }
    }
    shipped
}

/// The position of the type's name in an `impl` block; `None` if the block implements a trait.
fn inherent_type(block: &[Token]) -> Option<usize> {
    let (mut depth, mut name) = (0, None);
    for (at, token) in block.iter().enumerate().skip(1) {
        match token.text {
            "<" => depth += 1,
            ">" if block[at - 1].text != "-" => depth -= 1,
            _ if depth > 0 => {}
            "for" => return None,
            "{" | "where" => break,
            _ => name = Some(at),
        }
    }
    name
}

#[test]
fn no_type_has_more_than_80_methods() {
    assert_none(&Types::of(&sources()).with_too_many_methods());
}

#[test]
fn components_of_the_central_types_have_only_private_fields() {
    let sources = sources();
    let types = Types::of(&sources);
    let found = COMPOSED
        .iter()
        .flat_map(|(room, name)| types.broken_walls(room, name));
    let distinct: BTreeSet<_> = found.collect();
    assert_none(&Vec::from_iter(distinct));
}

#[test]
fn the_lint_detects_a_type_with_more_than_80_methods() {
    let methods = "fn f() -> impl Big { fn inner() {} }".repeat(MAX_METHODS);
    let full = format!("struct Big; impl Big {{ {methods} }}");
    for (file, text, violations) in [
        ("node/b", "", 0),
        ("node/b", "impl Big { pub async fn g(&self) {} }", 1),
        ("server/b", "impl crate::node::Big { fn g() {} }", 1),
        (
            "node/b",
            "impl<F: Fn() -> u8> Big<F> where F: Send { fn g() {} }",
            1,
        ),
        ("node/b", "mod inner { impl Big { fn g() {} } }", 1),
        ("node/b", "#[cfg(test)] mod t; impl Big { fn g() {} }", 1),
        ("node/b", "impl Big { #[cfg(test)] fn g() {} }", 0),
        ("node/b", "#[cfg(test)] impl Big { fn g() {} }", 0),
        ("node/tests", "impl Big { fn g() {} }", 0),
        ("node/b", "impl Drop for Big { fn drop() {} }", 0),
        ("node/b", "impl Big { const F: fn() = f; }", 0),
        ("node/b", "struct Big; impl Big { fn g() {} }", 0),
    ] {
        let sources = [
            Source::new("src/node/a.rs", &full),
            Source::new(&format!("src/{file}.rs"), text),
        ];
        let found = Types::of(&sources).with_too_many_methods();
        assert_eq!(found.len(), violations, "{text}");
    }
}

#[test]
fn the_lint_detects_components_that_break_encapsulation() {
    for (whole, part, file_of_impl, violations) in [
        ("a: Arc<Part>", "{ b: u8 }", "part/inner", 0),
        ("pub a: Part", "{ b: u8 }", "part/inner", 1),
        ("a: Arc<Part>", "{ pub(super) b: u8 }", "part/inner", 1),
        ("a: Part", "(pub u8);", "part/inner", 1),
        ("a: Part", "{ b: Weak<Whole> }", "part/inner", 1),
        ("a: Part", "{ b: u8 }", "partner", 1),
        ("a: u8", "{ pub b: u8 }", "partner", 0),
    ] {
        let sources = [
            Source::new(
                "src/node/lib.rs",
                &format!("pub struct Whole {{ {whole} }}"),
            ),
            Source::new("src/node/part.rs", &format!("pub struct Part {part}")),
            Source::new(&format!("src/node/{file_of_impl}.rs"), "impl Part {}"),
        ];
        let found = Types::of(&sources).broken_walls("node", "Whole");
        assert_eq!(found.len(), violations, "{whole}, {part}, {file_of_impl}");
    }
    for (field, violations) in [("pub(crate) a", 0), ("pub a", 1)] {
        let text = format!("pub struct Server {{ {field}: u8 }}");
        let sources = [Source::new("src/server/a.rs", &text)];
        let found = Types::of(&sources).broken_walls("server", "Server");
        assert_eq!(found.len(), violations, "{field}");
    }
    assert_eq!(Types::of(&[]).broken_walls("node", "Whole").len(), 1);
}
