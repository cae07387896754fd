//! The modules that the packages of Redis 8, Redis Stack and Valkey load whether or not they are used.
//!
//! Their lines are accepted, so that such a configuration starts a node. That loses nothing unnoticed, because a file with their
//! data is refused. Any other module was added on purpose, perhaps to check passwords, and stops the start.

use std::path::Path;

/// Modules whose commands are built in. `rediscompat` has none.
const BUILT_IN: &[&str] = &[
    "libjson",
    "librejson",
    "libsearch",
    "libvalkey_bloom",
    "rediscompat",
    "rejson",
];

/// Modules that redynamo lacks.
const ABSENT: &[&str] = &["redisgears", "redisgraph", "redistimeseries"];

/// The prefixes of the settings of those modules, of search, and of RedisBloom's cuckoo filters.
const SETTINGS: &[&str] = &["cf-", "redisgears_2.", "search-", "search.", "ts-"];

/// What a `loadmodule` line means here.
pub(super) enum PackagedModule<'a> {
    /// The module is built in, and its arguments stand for these settings.
    BuiltIn(Vec<(&'static str, &'a String)>),
    Absent(&'a str),
}

impl<'a> PackagedModule<'a> {
    pub(super) fn of(path: &'a str, arguments: &'a [String]) -> Result<Self, String> {
        // Downloads have names like `rejson.Linux-x86_64.2.8.8.so`.
        let file = Path::new(path).file_name().and_then(|file| file.to_str());
        let name = file.and_then(|file| file.split('.').next());
        match name.unwrap_or_default() {
            "redisbloom" => bloom_settings(arguments).map(Self::BuiltIn),
            "redisearch" => Ok(Self::BuiltIn(search_settings(arguments))),
            name if BUILT_IN.contains(&name) => Ok(Self::BuiltIn(Vec::new())),
            name if ABSENT.contains(&name) => Ok(Self::Absent(name)),
            _ => Err("modules of Redis cannot be loaded here".to_owned()),
        }
    }
}

fn bloom_settings(arguments: &[String]) -> Result<Vec<(&'static str, &String)>, String> {
    let (pairs, []) = arguments.as_chunks::<2>() else {
        return Err("wrong number of arguments".to_owned());
    };
    let mut settings = Vec::new();
    for [name, value] in pairs {
        match &name.to_ascii_uppercase()[..] {
            "ERROR_RATE" => settings.push(("bf-error-rate", value)),
            "INITIAL_SIZE" => settings.push(("bf-initial-size", value)),
            "CF_MAX_EXPANSIONS" => {}
            _ => return Err(format!("the module has no argument '{name}'")),
        }
    }
    Ok(settings)
}

/// The other arguments tune Redis' own structures, and some have no value.
fn search_settings(arguments: &[String]) -> Vec<(&'static str, &String)> {
    let pairs = arguments.iter().zip(arguments.iter().skip(1));
    let known = pairs.filter_map(|(name, value)| match &name.to_ascii_uppercase()[..] {
        "DEFAULT_DIALECT" => Some(("search-default-dialect", value)),
        "DEFAULT_SCORER" => Some(("search-default-scorer", value)),
        _ => None,
    });
    known.collect()
}

/// Returns whether `name` is a setting of a module that redynamo lacks.
pub(super) fn is_absent_setting(name: &str) -> bool {
    SETTINGS.iter().any(|prefix| name.starts_with(prefix))
}
