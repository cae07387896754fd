//! Walls inside the large crates, where the compiler allows any import.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::imports::{Import, imports_in};
use super::source::{Source, assert_none, sources};

/// The folders of `src/` whose children import each other without a circle. A child is a file, or a folder with all that it
/// holds. `/*` stands for each folder in the one before it.
const WITHOUT_CIRCLES: &[&str] = &[
    "admin",
    "commands",
    "executor",
    "node",
    "replication",
    "replication/step",
    "replication/step/*",
    "server",
];

/// Modules that form no circle, although others in their folders do.
const ROW_CACHE: &[&str] = &[
    "replica/region",
    "replica/cache/row_cache",
    "replica/cache/region_rows",
    "replica/cache/ranks",
    "replica/sync/in_flight",
];

/// A module, and the others that it must not import. These are walls that [`WITHOUT_CIRCLES`] cannot draw.
const ONE_WAY: &[(&str, &[&str])] = &[
    ("commands/core", &["commands"]),
    (
        "peer/codec",
        &["peer/lib", "peer/services", "peer/response"],
    ),
    (
        "replica/read",
        &["replica/apply", "replica/step", "replica/reclaim"],
    ),
    (
        "replica/long_work",
        &[
            "replica/read",
            "replica/apply",
            "replica/step",
            "replica/sync",
            "replica/reclaim",
        ],
    ),
    (
        "replication/shared/fetch",
        &["replication/shared/core", "replication/shared/large"],
    ),
];

/// Whether `source` is the file at `path`, or lies in the folder of that name.
fn is_in(source: &Source, path: &str) -> bool {
    let rest = source
        .path
        .strip_prefix("src/")
        .and_then(|it| it.strip_prefix(path));
    rest.is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
}

fn crate_of(path: &str) -> &str {
    path.split('/').next().unwrap()
}

fn missing(paths: &[&str], sources: &[Source]) -> Vec<String> {
    let gone = paths
        .iter()
        .filter(|path| !sources.iter().any(|source| is_in(source, path)));
    gone.map(|path| format!("src/{path} does not exist"))
        .collect()
}

/// Reports the imports by `part` of the modules `above` it.
fn upward_imports(part: &str, above: &[&str], sources: &[Source]) -> Vec<String> {
    let mut found = missing(&[&[part], above].concat(), sources);
    for import in imports_in(crate_of(part), sources) {
        let leaves = is_in(import.from, part) && !is_in(import.to, part);
        if leaves && above.iter().any(|path| is_in(import.to, path)) {
            found.push(import.report());
        }
    }
    found
}

/// The paths of the modules directly in the one at `path`.
fn children<'a>(path: &str, sources: &'a [Source]) -> Vec<&'a str> {
    let is_child = |it: &&str| {
        it.rsplit_once('/')
            .is_some_and(|(parent, _)| parent == path)
    };
    sources
        .iter()
        .map(Source::module)
        .filter(is_child)
        .collect()
}

/// Reports the circles of imports among these modules of one crate.
fn circles(parts: &[&str], imports: &[Import]) -> Vec<String> {
    let part_of = |source: &Source| parts.iter().position(|part| is_in(source, part));
    let mut edges = BTreeMap::new();
    for import in imports {
        if let Some(from) = part_of(import.from)
            && let Some(to) = part_of(import.to)
            && from != to
        {
            edges.entry((from, to)).or_insert_with(|| import.report());
        }
    }
    let circle = |start| shortest_circle(start, &edges);
    (0..parts.len()).filter_map(circle).collect()
}

/// Finds the shortest import cycle through `start`. Visits only higher indexes, so that each cycle is reported once.
fn shortest_circle(start: usize, edges: &BTreeMap<(usize, usize), String>) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut queue = VecDeque::from([(start, "a circle:".to_owned())]);
    while let Some((from, way)) = queue.pop_front() {
        for (&(_, to), import) in edges.range((from, start)..(from + 1, 0)) {
            let way = format!("{way}\n    {import}");
            if to == start {
                return Some(way);
            }
            if seen.insert(to) {
                queue.push_back((to, way));
            }
        }
    }
    None
}

/// Reports the circles in an entry of [`WITHOUT_CIRCLES`], or that its folder is missing.
fn circles_in(entry: &str, sources: &[Source]) -> Vec<String> {
    let folder = entry.trim_end_matches("/*");
    let parts = children(folder, sources);
    if parts.is_empty() {
        return vec![format!("src/{folder} holds no modules")];
    }
    let imports = imports_in(crate_of(folder), sources);
    if folder == entry {
        return circles(&parts, &imports);
    }
    let inside = |part: &&str| circles(&children(part, sources), &imports);
    parts.iter().flat_map(inside).collect()
}

#[test]
fn the_children_of_listed_folders_import_each_other_without_a_circle() {
    let sources = sources();
    let found = WITHOUT_CIRCLES
        .iter()
        .flat_map(|it| circles_in(it, &sources));
    assert_none(&Vec::from_iter(found));
}

#[test]
fn the_lint_detects_circles_among_children() {
    for (entry, file, text, violations) in [
        ("node", "c/inner", "use crate::b::B;", 1),
        ("node", "c/inner", "use crate::a::A;", 1),
        ("node", "c/inner", "use super::C;", 0),
        ("node", "c/tests", "use crate::a::A;", 0),
        ("node", "c/laws", "use crate::a::A;", 0),
        ("node", "cd", "use super::{a, b, c};", 0),
        ("node", "c/inner", "use super::outer::O;", 0),
        ("node/c", "c/inner", "use super::outer::O;", 1),
        ("node/*", "c/inner", "use super::outer::O;", 1),
        ("node/*", "c/inner", "use crate::a::A;", 0),
        ("node/gone", "c/inner", "", 1),
    ] {
        let sources = [
            Source::new("src/node/lib.rs", ""),
            Source::new("src/node/a.rs", "use super::b::B;"),
            Source::new("src/node/b.rs", "use super::c::C;"),
            Source::new("src/node/c/mod.rs", "#[cfg(test)]\nmod laws;"),
            Source::new("src/node/c/outer.rs", "use super::inner::I;"),
            Source::new(&format!("src/node/{file}.rs"), text),
        ];
        let found = circles_in(entry, &sources);
        assert_eq!(found.len(), violations, "{entry}, {file}: {text}");
    }
}

#[test]
fn a_region_and_its_caches_import_each_other_without_a_circle() {
    let sources = sources();
    let mut found = missing(ROW_CACHE, &sources);
    found.extend(circles(ROW_CACHE, &imports_in("replica", &sources)));
    assert_none(&found);
}

#[test]
fn lower_modules_import_none_that_is_forbidden_to_them() {
    let sources = sources();
    let found = ONE_WAY
        .iter()
        .flat_map(|(part, above)| upward_imports(part, above, &sources));
    assert_none(&Vec::from_iter(found));
}

#[test]
fn the_lint_detects_a_forbidden_import() {
    for (above, text, violations) in [
        ("commands", "use crate::hash::TABLE;", 1),
        ("commands", "fn f() { crate::lookup() }", 1),
        ("commands", "use crate::Call;", 0),
        (
            "commands",
            "use super::call::Call;\nuse redynamo_model::View;",
            0,
        ),
        ("commands/lib", "fn f() { crate::lookup() }", 1),
        ("commands/lib", "use super::super::hash;", 0),
        ("commands/gone", "", 1),
    ] {
        let sources = [
            Source::new("src/commands/lib.rs", "pub use self::core::call::Call;"),
            Source::new("src/commands/hash/mod.rs", "use super::core::spec;"),
            Source::new("src/commands/core/call.rs", ""),
            Source::new("src/commands/core/spec.rs", text),
        ];
        let found = upward_imports("commands/core", &[above], &sources);
        assert_eq!(found.len(), violations, "{above}: {text}");
    }
}
