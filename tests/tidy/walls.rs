//! Walls inside the large rooms: `commands/core` stands alone, parts import nothing above them, and imports form no circles.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::imports::{Import, imports_in};
use super::source::{Source, assert_none, sources};

/// For each module, the files that must not form an import cycle. A name also covers the folder of that name.
const NO_CIRCLE: &[(&str, &[&str])] = &[(
    "replica",
    &[
        "region",
        "cache/row_cache",
        "cache/region_rows",
        "cache/ranks",
        "sync/in_flight",
    ],
)];

/// A module, one of its files or folders, and the others that this one must not import.
const ONE_WAY: &[(&str, &str, &[&str])] = &[
    ("replica", "read", &["apply", "step", "reclaim"]),
    (
        "replica",
        "long_work",
        &["read", "apply", "step", "sync", "reclaim"],
    ),
    (
        "replication",
        "shared/fetch",
        &["shared/core", "shared/large"],
    ),
    ("peer", "codec", &["mod", "services", "response"]),
    ("server", "clients", ABOVE_SERVER_PARTS),
    ("server", "users", ABOVE_SERVER_PARTS),
    ("server", "logins", ABOVE_SERVER_PARTS),
    ("server", "cluster_settings", ABOVE_SERVER_PARTS),
    ("server", "shared_state", ABOVE_SERVER_PARTS),
    ("server", "pause", ABOVE_SERVER_PARTS),
    ("server", "handover", ABOVE_SERVER_PARTS),
    ("server", "slots", ABOVE_SERVER_PARTS),
    ("server", "sentinel", ABOVE_SERVER_PARTS),
    ("server", "scrub", ABOVE_SERVER_PARTS),
    ("server", "layouts", ABOVE_SERVER_PARTS),
];

/// The files that hold the whole `Server` and a request's path through it.
const ABOVE_SERVER_PARTS: &[&str] = &["mod", "connection", "dispatch"];

/// Returns whether `source` is the file `part` of the given module, or is in the folder of that name.
fn is_in(source: &Source, room: &str, part: &str) -> bool {
    source
        .path
        .strip_prefix(&format!("src/{room}/{part}"))
        .is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
}

/// Imports by `commands/core` of anything else in `commands`.
fn imports_of_core(sources: &[Source]) -> Vec<String> {
    let in_core = |source: &Source| is_in(source, "commands", "core");
    if !sources.iter().any(in_core) {
        return vec!["src/commands/core does not exist".to_owned()];
    }
    imports_in("commands", sources)
        .iter()
        .filter(|import| in_core(import.from) && !in_core(import.to))
        .map(Import::report)
        .collect()
}

/// Imports by `part` of a file or folder that is forbidden to it.
fn forbidden_imports(
    room: &str,
    part: &str,
    forbidden: &[&str],
    imports: &[Import],
) -> Vec<String> {
    let is_forbidden = |source| forbidden.iter().any(|other| is_in(source, room, other));
    imports
        .iter()
        .filter(|import| is_in(import.from, room, part) && is_forbidden(import.to))
        .map(Import::report)
        .collect()
}

/// Returns the files and folders directly in a top-level module, except `mod.rs`.
fn children<'a>(room: &str, sources: &'a [Source]) -> Vec<&'a str> {
    let names: BTreeSet<&str> = sources
        .iter()
        .filter(|source| source.room() == Some(room))
        .filter_map(|source| source.path.trim_end_matches(".rs").split('/').nth(2))
        .filter(|name| *name != "mod")
        .collect();
    names.into_iter().collect()
}

/// Reports import cycles among these parts of a module, and parts that do not exist.
fn circles(room: &str, parts: &[&str], sources: &[Source]) -> Vec<String> {
    let part_of = |source: &Source| parts.iter().position(|part| is_in(source, room, part));
    let mut edges = BTreeMap::new();
    for import in imports_in(room, sources) {
        if let Some(from) = part_of(import.from)
            && let Some(to) = part_of(import.to)
            && from != to
        {
            edges.entry((from, to)).or_insert_with(|| import.report());
        }
    }
    let mut found = Vec::new();
    for (at, part) in parts.iter().enumerate() {
        if !sources.iter().any(|source| is_in(source, room, part)) {
            found.push(format!("src/{room}/{part}.rs does not exist"));
        }
        found.extend(shortest_circle(at, &edges));
    }
    found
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

#[test]
fn commands_core_imports_no_other_submodule_of_commands() {
    assert_none(&imports_of_core(&sources()));
}

#[test]
fn no_import_inside_replication_runs_upwards() {
    const LOWEST_FIRST: [&str; 8] = [
        "shared",
        "leadership",
        "fan_out",
        "repair",
        "read",
        "step",
        "unfenced",
        "routing",
    ];
    let sources = sources();
    assert_eq!(
        BTreeSet::from_iter(children("replication", &sources)),
        LOWEST_FIRST.into()
    );
    let imports = imports_in("replication", &sources);
    let upwards =
        |(at, part)| forbidden_imports("replication", part, &LOWEST_FIRST[at + 1..], &imports);
    assert_none(&Vec::from_iter(
        LOWEST_FIRST.into_iter().enumerate().flat_map(upwards),
    ));
}

#[test]
fn imports_form_no_cycles() {
    let sources = sources();
    let mut found = circles("commands", &children("commands", &sources), &sources);
    for (room, parts) in NO_CIRCLE {
        found.extend(circles(room, parts, &sources));
    }
    assert_none(&found);
}

#[test]
fn the_lint_detects_forbidden_imports_in_commands_core() {
    for (text, violations) in [
        ("use crate::commands::hash::TABLE;", 1),
        ("use super::super::hash;", 1),
        ("fn f() { crate::commands::lookup() }", 1),
        ("use crate::commands::Call;", 0),
        ("use super::call::Call;\nuse crate::model::View;", 0),
        ("pub(in crate::commands) fn f() {}", 0),
    ] {
        let sources = [
            Source::new("src/commands/mod.rs", "pub use self::core::call::Call;"),
            Source::new("src/commands/hash/mod.rs", "use super::core::spec;"),
            Source::new("src/commands/core/call.rs", ""),
            Source::new("src/commands/core/spec.rs", text),
        ];
        assert_eq!(imports_of_core(&sources).len(), violations, "{text}");
    }
    assert_eq!(imports_of_core(&[]).len(), 1);
}

#[test]
fn the_lint_detects_import_cycles_among_submodules() {
    for (file, text, violations) in [
        ("c/inner", "use crate::commands::b::B;", 1),
        ("c/inner", "use crate::commands::a::A;", 1),
        ("c/inner", "use super::C;", 0),
        ("c/tests", "use crate::commands::a::A;", 0),
        ("c/laws", "use crate::commands::a::A;", 0),
        ("cd", "use super::{a, b, c};", 0),
    ] {
        let sources = [
            Source::new("src/commands/a.rs", "use super::b::B;"),
            Source::new("src/commands/b.rs", "use super::c::C;"),
            Source::new("src/commands/c/mod.rs", "#[cfg(test)]\nmod laws;"),
            Source::new(&format!("src/commands/{file}.rs"), text),
        ];
        let found = circles("commands", &children("commands", &sources), &sources);
        assert_eq!(found.len(), violations, "{file}: {text}");
    }
}

#[test]
fn the_lint_detects_import_cycles_among_listed_files() {
    for (text, other, violations) in [
        ("use ids::Id;", "write/ids", 1),
        ("use super::route::Way;", "route", 0),
        ("mod ids;", "write/ids", 0),
        ("", "missing", 1),
    ] {
        let sources = [
            Source::new("src/node/write/mod.rs", text),
            Source::new("src/node/write/ids.rs", "use super::Write;"),
            Source::new("src/node/route.rs", "use super::write::ids::Id;"),
        ];
        let found = circles("node", &["write/mod", other], &sources);
        assert_eq!(found.len(), violations, "{other}: {text}");
    }
}

#[test]
fn submodules_do_not_import_higher_layers_of_their_module() {
    let sources = sources();
    let (mut imports, mut found) = (BTreeMap::new(), Vec::new());
    for (room, part, forbidden) in ONE_WAY {
        for name in forbidden.iter().chain([part]) {
            if !sources.iter().any(|source| is_in(source, room, name)) {
                found.push(format!("src/{room}/{name} does not exist"));
            }
        }
        let imports = imports
            .entry(room)
            .or_insert_with(|| imports_in(room, &sources));
        found.extend(forbidden_imports(room, part, forbidden, imports));
    }
    assert_none(&found);
}

#[test]
fn the_lint_detects_a_submodule_that_imports_a_higher_layer() {
    for (text, violations) in [
        ("use super::Server;", 1),
        ("fn f() { crate::server::dispatch::start() }", 1),
        ("use super::clients::Clients;", 0),
    ] {
        let sources = [
            Source::new("src/server/mod.rs", "use self::pause::Gate;"),
            Source::new("src/server/dispatch.rs", ""),
            Source::new("src/server/clients.rs", ""),
            Source::new("src/server/pause.rs", text),
        ];
        let imports = imports_in("server", &sources);
        let found = forbidden_imports("server", "pause", ABOVE_SERVER_PARTS, &imports);
        assert_eq!(found.len(), violations, "{text}");
    }
}
