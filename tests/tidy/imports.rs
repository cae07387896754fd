//! Finds which file of a crate imports which, outside of test code.
//!
//! Every path counts, in a `use` or in an expression, and leads through re-exports to the file that
//! defines the item. Not seen: method calls, and the names that a glob brings in.

use std::collections::BTreeMap;

use super::source::{Source, Token, group_length, is_in_identifier, item_length};

/// Ends the lookup of a `use` that seems to name itself, like `use memchr::memchr`.
const MAX_REEXPORTS: usize = 8;

type Segments<'a> = Vec<&'a str>;

/// A line in one file that names an item or module of another.
pub struct Import<'a> {
    pub from: &'a Source,
    pub line: usize,
    pub to: &'a Source,
}

impl Import<'_> {
    pub fn report(&self) -> String {
        self.from
            .report(self.line, &format!("imports {}", self.to.path))
    }
}

/// A path as it is written inside `module`.
struct Mention<'a> {
    module: Segments<'a>,
    line: usize,
    path: Segments<'a>,
}

#[derive(Default)]
struct Modules<'a> {
    /// The file of each module, inline modules included.
    files: BTreeMap<Segments<'a>, &'a Source>,
    /// The path behind each name that a `use` has brought into a module.
    aliases: BTreeMap<Segments<'a>, Segments<'a>>,
    test_only: Vec<Segments<'a>>,
    mentions: Vec<Mention<'a>>,
}

/// Returns all imports among the files of the crate in `src/{room}`.
pub fn imports_in<'a>(room: &str, sources: &'a [Source]) -> Vec<Import<'a>> {
    let mut modules = Modules::default();
    for source in sources {
        if source.room() == Some(room) && !source.is_test() {
            let module: Segments = source.module().split('/').collect();
            modules.read(source, &module, &source.code_tokens());
        }
    }
    modules
        .mentions
        .iter()
        .filter_map(|mention| modules.import(mention))
        .collect()
}

impl<'a> Modules<'a> {
    fn read(&mut self, source: &'a Source, module: &[&'a str], mut rest: &[Token<'a>]) {
        self.files.insert(module.to_vec(), source);
        while let Some(first) = rest.first() {
            let ahead: Segments = rest.iter().take(7).map(|token| token.text).collect();
            let length = match ahead[..] {
                ["#", "[", "cfg", "(", "test", ")", "]"] => {
                    let item = &rest[..item_length(rest)];
                    if let [.., keyword, name, _] = item
                        && keyword.text == "mod"
                    {
                        self.test_only.push(child(module, name.text));
                    }
                    item.len()
                }
                ["pub", "(", "in", ..] => 1 + group_length(&rest[1..]),
                ["mod", name, "{", ..] => {
                    let end = 2 + group_length(&rest[2..]);
                    self.read(source, &child(module, name), &rest[3..end - 1]);
                    end
                }
                ["use", ..] => 1 + self.read_path(module, Vec::new(), &rest[1..], true),
                [_, "::", ..] if first.text.chars().all(is_in_identifier) => {
                    self.read_path(module, Vec::new(), rest, false)
                }
                _ => 1,
            };
            rest = &rest[length..];
        }
    }

    /// Reads the rest of `path`, with all its branches in braces. Returns the tokens taken.
    fn read_path(
        &mut self,
        module: &[&'a str],
        mut path: Segments<'a>,
        tokens: &[Token<'a>],
        is_use: bool,
    ) -> usize {
        let text = |at: usize| tokens.get(at).map_or("}", |token| token.text);
        let mut at = 0;
        loop {
            if text(at) == "{" {
                while text(at) != "}" {
                    at += 1;
                    if text(at) != "}" {
                        at += self.read_path(module, path.clone(), &tokens[at..], is_use);
                    }
                }
                return at + 1;
            }
            if text(at) != "self" {
                path.push(text(at));
            }
            at += 1;
            if text(at) != "::" {
                break;
            }
            at += 1;
        }
        if is_use {
            let mut name = path.last().copied().unwrap_or_default();
            if text(at) == "as" {
                name = text(at + 1);
                at += 2;
            }
            if name != "*" {
                self.aliases.insert(child(module, name), path.clone());
            }
        }
        self.mentions.push(Mention {
            module: module.to_vec(),
            line: tokens[0].line,
            path,
        });
        at
    }

    /// Turns a path as written in `module` into the one from `src/` to the definition.
    fn resolve(&self, module: &[&'a str], path: &[&'a str], depth: usize) -> Segments<'a> {
        let mut full = module.to_vec();
        for segment in path {
            match *segment {
                "crate" => full.truncate(1),
                "super" => {
                    full.pop();
                }
                name => {
                    full.push(name);
                    if depth < MAX_REEXPORTS
                        && !self.files.contains_key(&full)
                        && let Some(alias) = self.aliases.get(&full)
                    {
                        full = self.resolve(&full[..full.len() - 1], alias, depth + 1);
                    }
                }
            }
        }
        full
    }

    fn import(&self, mention: &Mention<'a>) -> Option<Import<'a>> {
        if self
            .test_only
            .iter()
            .any(|test| mention.module.starts_with(test))
        {
            return None;
        }
        let mut target = self.resolve(&mention.module, &mention.path, 0);
        while !self.files.contains_key(&target) {
            target.pop()?;
        }
        let from = self.files[&mention.module];
        let to = self.files[&target];
        (from.path != to.path).then_some(Import {
            from,
            line: mention.line,
            to,
        })
    }
}

fn child<'a>(module: &[&'a str], name: &'a str) -> Segments<'a> {
    [module, &[name]].concat()
}

#[test]
fn the_import_scanner_resolves_paths_and_ignores_test_code() {
    for (text, imported) in [
        ("use super::b::B;", true),
        ("use super::b::*;", true),
        ("use crate::b;", true),
        (
            "use super::{\n    c::{self as d, C},\n    b::{B},\n};",
            true,
        ),
        ("fn f() { super::b::g::<u8>() }", true),
        ("use super::Renamed;", true),
        ("use crate::{self as r};\nfn f(_: r::b::B) {}", true),
        ("mod inner { use super::super::b::B; }", true),
        ("#[cfg(test)]\nmod tests;\nuse super::b::B;", true),
        ("struct S { #[cfg(test)] a: u8, b: super::b::B }", true),
        ("mod inner { use super::b::B; }", false),
        ("use redynamo_node::b::B;", false),
        ("use memchr::memchr;", false),
        ("/// [`super::b::B`]\nconst S: &str = \"super::b\";", false),
        ("#[cfg(test)]\nuse super::{c, b::B};", false),
        ("#[cfg(test)]\nfn f<T, U>() { super::b::g() }", false),
        ("#[cfg(test)]\nmod tests { use crate::b; }", false),
    ] {
        let sources = [
            Source::new("src/ring/lib.rs", "pub use b::B as Renamed;"),
            Source::new("src/ring/a.rs", text),
            Source::new("src/ring/b.rs", "pub struct B;"),
        ];
        let found = imports_in("ring", &sources)
            .iter()
            .any(|import| import.from.path == "src/ring/a.rs" && import.to.path == "src/ring/b.rs");
        assert_eq!(found, imported, "{text}");
    }
}
