//! The layering of top-level modules, and the APIs that only some modules may use.

use super::source::{Source, check, sources};

/// The top-level modules of `src/`, lowest layer first. Each may import only itself and earlier modules.
///
/// `metrics` and `config` are low because they need no higher layer. `commands` is below `replica` and `replication` because a
/// command is a pure function over rows.
const ROOMS: &[&str] = &[
    "base",
    "memory",
    "causality",
    "ring",
    "resp",
    "rdb",
    "lua",
    "model",
    "commands",
    "metrics",
    "history",
    "config",
    "tls",
    "storage",
    "replica",
    "search",
    "cluster",
    "peer",
    "env",
    "replication",
    "coordinator",
    "node",
    "server",
    "runtime",
    "log",
    "cli",
];

/// Imports that are forbidden although the layering allows them, as (importer, imported module, reason).
const FORBIDDEN: &[(&str, &str, &str)] = &[
    (
        "causality",
        "ring",
        "causality knows nothing of where data lies",
    ),
    (
        "replica",
        "commands",
        "what is stored and shipped is rows, never a command",
    ),
    (
        "storage",
        "commands",
        "what is stored and shipped is rows, never a command",
    ),
    (
        "storage",
        "resp",
        "what is stored and shipped is rows, never a command",
    ),
];

/// Whole crates and modules that only some modules may use outside of tests, as (name, allowed modules, reason). Single functions
/// and types are in `clippy.toml`.
const RESERVED: &[(&str, &[&str], &str)] = &[
    (
        "crate::tls",
        &["cli", "runtime", "server", "storage", "tls"],
        "sockets end where the node begins; storage has the client for buckets",
    ),
    (
        "tokio::fs",
        &[],
        "files belong to the store, which has threads of its own",
    ),
    ("fjall::", &["storage"], "other rooms know a Store"),
    (
        "redis_protocol::",
        &["resp", "ring"],
        "other rooms know a Reply",
    ),
];

/// Reports imports of higher layers, and those in `FORBIDDEN`.
fn imports(source: &Source) -> Vec<String> {
    let Some(room) = source.room() else {
        return Vec::new();
    };
    if ["lib", "main"].contains(&room) {
        return Vec::new();
    }
    let Some(height) = ROOMS.iter().position(|known| *known == room) else {
        return vec![source.report(
            1,
            &format!("the room '{room}' has no place in the order of rooms"),
        )];
    };
    let mut found = Vec::new();
    for (line, code) in source.code() {
        for rest in code.split("crate::").skip(1) {
            let other: String = rest
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect();
            if other.is_empty() {
                found.push(source.report(
                    line,
                    "rooms are imported one by one, so that this test sees them",
                ));
            }
            if ROOMS
                .iter()
                .position(|known| *known == other)
                .is_some_and(|of| of > height)
            {
                found.push(source.report(
                    line,
                    &format!("'{room}' lies below '{other}' and may not know of it"),
                ));
            }
            let forbidden = FORBIDDEN
                .iter()
                .find(|(from, of, _)| *from == room && *of == other);
            found.extend(
                forbidden.map(|(.., why)| {
                    source.report(line, &format!("'{room}' and '{other}': {why}"))
                }),
            );
        }
    }
    found
}

/// Reports uses of `RESERVED` names outside their allowed modules.
fn reserved_words(source: &Source) -> Vec<String> {
    let Some(room) = source.room().filter(|_| !source.is_test()) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (line, code) in source.code() {
        for (word, rooms, why) in RESERVED {
            if code.contains(word) && !rooms.contains(&room) {
                found.push(source.report(line, &format!("'{word}' in '{room}': {why}")));
            }
        }
    }
    found
}

#[test]
fn modules_import_only_lower_layers() {
    check(imports);
}

#[test]
fn every_module_in_the_layer_list_exists() {
    let sources = sources();
    for room in ROOMS {
        assert!(
            sources.iter().any(|source| source.room() == Some(room)),
            "there is no room '{room}'"
        );
    }
}

#[test]
fn restricted_apis_are_used_only_in_their_allowed_modules() {
    check(reserved_words);
}

#[test]
fn the_lints_detect_deliberate_violations() {
    let found =
        |rule: fn(&Source) -> Vec<String>, path: &str, text: &str| rule(&Source::new(path, text));
    let import = |path, text| found(imports, path, text);
    assert_eq!(
        import(
            "src/ring/mod.rs",
            "//! x\nuse crate::base::num;\nuse crate::node::Node;\n"
        ),
        ["src/ring/mod.rs:3: 'ring' lies below 'node' and may not know of it"]
    );
    assert_eq!(
        import("src/env.rs", "fn f(x: &crate::server::Server) {}").len(),
        1
    );
    assert_eq!(
        import("src/ring/a.rs", "use crate::{node::Node, base::num};").len(),
        1
    );
    assert_eq!(import("src/cupboard.rs", "").len(), 1);
    assert_eq!(
        import("src/commands/get.rs", "use crate::metrics;").len(),
        1,
        "who runs a command counts"
    );
    assert_eq!(
        import(
            "src/replica/a.rs",
            "#[cfg(test)]\nmod tests;\nuse crate::commands::Call;"
        )
        .len(),
        1
    );
    assert!(
        import(
            "src/node/a.rs",
            "use crate::node::b;\nuse crate::base::id;\n// crate::runtime is above\n"
        )
        .is_empty()
    );
    assert!(
        import(
            "src/node/a.rs",
            "#[cfg(test)]\nmod tests { use crate::runtime::x; }"
        )
        .is_empty()
    );

    let word = |path, text| found(reserved_words, path, text);
    assert_eq!(word("src/replica/a.rs", "use ::fjall::Database;").len(), 1);
    assert!(word("src/storage/fjall.rs", "use ::fjall::Database;").is_empty());
    assert!(
        word(
            "src/resp/encode.rs",
            "#[cfg(test)]\nmod tests { use redis_protocol::resp2; }"
        )
        .is_empty()
    );
}
