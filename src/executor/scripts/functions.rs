//! Function libraries are stored as fields of one key in the cluster's internal database. Each node caches them, and reloads them
//! when the cache is a second old or a peer reports a change.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::script::{INTERNAL_DB_QUORUM, ResolvedScript};
use crate::Executor;
use redynamo_base::glob;
use redynamo_base::id::Db;
use redynamo_base::memory::HEADROOM;
use redynamo_base::timeouts::replication::{LIBRARIES_CACHED, LIBRARY_LOAD};
use redynamo_commands::CommandError;
use redynamo_commands::core::operator::RestoredNames;
use redynamo_commands::dump::BAD_FOOTER;
use redynamo_commands::scripting::functions::{FunctionSubcommand, Policy};
use redynamo_commands::transactions::WatchedKey;
use redynamo_lua::functions::{Function, read_library};
use redynamo_lua::{self as lua, Overseer, Program};
use redynamo_rdb::DumpPayload;
use redynamo_rdb::write::functions_payload;
use redynamo_replication::shared::transaction;
use redynamo_replication::{CommandResult, arguments};
use redynamo_resp::{Arguments, Reply};

/// The key whose fields are the libraries. It cannot collide with scripts, whose keys are 40 hex digits.
pub const LIBRARIES_KEY: &[u8] = b"functions";

/// The RDB opcode that precedes each library in a dump.
const OPCODE: u8 = 245;

pub struct Library {
    name: Bytes,
    program: Arc<Program>,
    functions: Vec<Function>,
}

impl Library {
    /// Returns the approximate memory size.
    fn approx_bytes(&self) -> usize {
        let of = |function: &Function| {
            let description = function.description.as_ref().map_or(0, Bytes::len);
            size_of::<Function>() + function.name.len() + description
        };
        self.program.text.len() + self.functions.iter().map(of).sum::<usize>()
    }
}

/// The libraries that this node has read, by name.
type LibrariesByName = BTreeMap<Bytes, Arc<Library>>;

/// A node's cache of the function libraries.
#[derive(Default)]
pub struct Libraries {
    kept: RwLock<LibraryCache>,
    /// Serializes library loads on this node, so that each checks names and memory against the result of the previous one.
    adding: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct LibraryCache {
    known: Arc<LibrariesByName>,
    /// When the libraries were read; `None` if the cache has been invalidated since.
    read: Option<Instant>,
    /// Counts invalidations, to detect one that races with a reload.
    changes: u64,
}

impl Libraries {
    /// Invalidates the cache, so that the next use reloads the libraries.
    pub fn invalidate(&self) {
        let mut kept = self.kept.write();
        kept.read = None;
        kept.changes += 1;
    }

    /// Returns the cached function libraries, and how many times the cache has been invalidated. The count lets a reload detect a
    /// concurrent invalidation.
    fn cached_with_invalidation_count(&self) -> (Arc<LibrariesByName>, u64) {
        let kept = self.kept.read();
        (kept.known.clone(), kept.changes)
    }

    fn update_cache(&self, libraries: Arc<LibrariesByName>, invalidation_count: u64) {
        let mut kept = self.kept.write();
        kept.read = (kept.changes == invalidation_count).then(Instant::now);
        kept.known = libraries;
    }

    /// Returns how many libraries and functions there are.
    pub fn library_and_function_counts(&self) -> (u64, u64) {
        let (known, _) = self.cached_with_invalidation_count();
        let functions: usize = known.values().map(|library| library.functions.len()).sum();
        (known.len() as u64, functions as u64)
    }

    /// Returns whether a background reload is due. Only one caller gets true.
    fn claim_reload_if_due(&self) -> bool {
        let is_due = |kept: &LibraryCache| {
            kept.read
                .is_some_and(|read| read.elapsed() >= LIBRARIES_CACHED)
        };
        if !is_due(&self.kept.read()) {
            return false;
        }
        let mut kept = self.kept.write();
        let due = is_due(&kept);
        if due {
            kept.read = Some(Instant::now());
        }
        due
    }

    /// Looks up a function, ignoring case. Returns `None` if the cache is invalid.
    pub fn find(&self, name: &Bytes) -> Option<ResolvedScript> {
        let kept = self.kept.read();
        kept.read.and_then(|_| find(&kept.known, name))
    }
}

fn find(libraries: &LibrariesByName, name: &Bytes) -> Option<ResolvedScript> {
    libraries.values().find_map(|library| {
        let function = library
            .functions
            .iter()
            .find(|function| function.name.eq_ignore_ascii_case(name))?;
        Some(ResolvedScript {
            seed: None,
            program: library.program.clone(),
            function: Some(function.name.clone()),
            permissions: function.permissions,
        })
    })
}

struct LoadTimeout(Instant);

impl Overseer for LoadTimeout {
    fn must_end(&self) -> Option<&'static str> {
        (Instant::now() > self.0).then_some("Loading the function library took too long.")
    }
}

fn copy_arguments(args: &[&[u8]]) -> Arguments {
    arguments(args.iter().map(|arg| Bytes::copy_from_slice(arg)))
}

fn compile_library(code: &Bytes) -> Result<Library, CommandError> {
    let (name, program) = read_library(code)?;
    let functions = lua::load(&program, &LoadTimeout(Instant::now() + LIBRARY_LOAD))?;
    Ok(Library {
        name,
        program: Arc::new(program),
        functions,
    })
}

/// Checks that a library fits within `maxmemory`, and that no other library uses its function names.
fn check_size_and_names(libraries: &LibrariesByName, library: &Library) -> Result<(), Reply> {
    let others = libraries
        .values()
        .filter(|other| other.name != library.name);
    let bytes: usize = others.clone().map(|other| other.approx_bytes()).sum();
    HEADROOM.check_kept(bytes + library.approx_bytes())?;
    match conflicting_function(libraries, library) {
        Some(taken) => {
            let name = String::from_utf8_lossy(&taken.name);
            Err(Reply::error(format!("ERR Function {name} already exists")))
        }
        None => Ok(()),
    }
}

/// Returns a function of another library whose name collides with a function in `library`.
fn conflicting_function<'k>(
    libraries: &'k LibrariesByName,
    library: &Library,
) -> Option<&'k Function> {
    let others = libraries
        .values()
        .filter(|other| other.name != library.name);
    others.flat_map(|other| &other.functions).find(|other| {
        library
            .functions
            .iter()
            .any(|function| function.name.eq_ignore_ascii_case(&other.name))
    })
}

fn already_exists_error(library: &Library) -> Reply {
    Reply::error(format!(
        "ERR Library '{}' already exists",
        String::from_utf8_lossy(&library.name)
    ))
}

impl Libraries {
    /// Reloads the libraries and looks up a function.
    pub(crate) async fn find_function(
        &self,
        executor: &Arc<Executor>,
        name: &Bytes,
    ) -> Result<ResolvedScript, Reply> {
        let known = self.read_libraries(executor).await;
        find(&*known.map_err(|failed| failed.reply)?, name)
            .ok_or_else(|| Reply::error("ERR Function not found"))
    }

    /// Returns the source code of all function libraries, ordered by library name. Returns `None` if they cannot be read, for
    /// example because too few nodes respond.
    pub async fn library_codes(&self, executor: &Arc<Executor>) -> Option<Vec<Bytes>> {
        let known = self.read_libraries(executor).await.ok()?;
        Some(
            known
                .values()
                .map(|library| library.program.text.clone())
                .collect(),
        )
    }

    /// Reloads the libraries in the background if the cache is old.
    pub(crate) fn spawn_reload_if_due(&self, executor: &Arc<Executor>) {
        if self.claim_reload_if_due() {
            let shared = executor.clone();
            executor.env().spawn(Box::pin(async move {
                drop(shared.libraries.read_libraries(&shared).await)
            }));
        }
    }

    async fn read_libraries(
        &self,
        executor: &Arc<Executor>,
    ) -> Result<Arc<LibrariesByName>, CommandResult> {
        let (before, changes) = self.cached_with_invalidation_count();
        let read = executor
            .script_catalog()
            .run_on_internal_db(&[b"HGETALL", LIBRARIES_KEY])
            .await;
        let fields = match read.reply {
            Reply::Map(fields) => fields,
            Reply::Long(long) => match long.whole() {
                Reply::Map(fields) => fields,
                failed => return Err(failed.into()),
            },
            _ => return Err(read),
        };
        let mut known = LibrariesByName::new();
        for field in fields {
            let (Reply::Bulk(name), Reply::Bulk(code)) = field else {
                continue;
            };
            let same = before
                .get(&name)
                .filter(|library| library.program.text == code)
                .cloned();
            // Skip a stored library that fails to load on this node. Do not delete it, since it loaded on the node that stored
            // it.
            if let Some(library) = same.or_else(|| compile_library(&code).ok().map(Arc::new)) {
                known.insert(library.name.clone(), library);
            }
        }
        let known = Arc::new(known);
        self.update_cache(known.clone(), changes);
        Ok(known)
    }

    /// Runs a `FUNCTION` subcommand.
    pub(super) async fn run_subcommand(
        &self,
        executor: &Arc<Executor>,
        subcommand: FunctionSubcommand,
    ) -> CommandResult {
        if !matches!(
            subcommand,
            FunctionSubcommand::Load { .. }
                | FunctionSubcommand::Restore { .. }
                | FunctionSubcommand::Delete(_)
        ) {
            return self.run_subcommand_once(executor, subcommand, &[]).await;
        }
        // These depend on the libraries that exist, so they start over if another node changes those meanwhile.
        let _turn = self.adding.lock().await;
        loop {
            let finished = match executor
                .fetch_watched_key_fingerprints(
                    Db::OWN,
                    INTERNAL_DB_QUORUM,
                    &[LIBRARIES_KEY.into()],
                )
                .await
            {
                Ok(watched) => {
                    self.run_subcommand_once(executor, subcommand.clone(), &watched)
                        .await
                }
                Err(failed) => failed,
            };
            if finished.reply != Reply::NilArray {
                return finished;
            }
        }
    }

    async fn run_subcommand_once(
        &self,
        executor: &Arc<Executor>,
        subcommand: FunctionSubcommand,
        watched: &[WatchedKey],
    ) -> CommandResult {
        let known = match self.read_libraries(executor).await {
            Ok(known) => known,
            Err(failed) => return failed,
        };
        let done = match subcommand {
            FunctionSubcommand::Load { code, replace } => {
                self.load_library(executor, watched, &known, &code, replace)
                    .await
            }
            FunctionSubcommand::Delete(name) if !known.contains_key(&name) => {
                Err(Reply::error("ERR Library not found").into())
            }
            FunctionSubcommand::Delete(name) => {
                self.change_libraries(
                    executor,
                    watched,
                    &[copy_arguments(&[b"HDEL", LIBRARIES_KEY, &name])],
                )
                .await
            }
            FunctionSubcommand::Flush => {
                self.change_libraries(
                    executor,
                    watched,
                    &[copy_arguments(&[b"DEL", LIBRARIES_KEY])],
                )
                .await
            }
            FunctionSubcommand::List { pattern, with_code } => {
                Ok(function_list_reply(&known, pattern.as_ref(), with_code))
            }
            FunctionSubcommand::Stats => Ok(self.function_stats(executor, &known)),
            FunctionSubcommand::Dump => Ok(Reply::Bulk(dump(&known))),
            FunctionSubcommand::Restore { payload, policy } => {
                self.restore_from_dump(
                    executor,
                    watched,
                    LibrariesByName::clone(&known),
                    &payload,
                    policy,
                )
                .await
            }
        };
        done.map_or_else(|failed| failed, CommandResult::from_reply)
    }

    /// Restores the function libraries of a backup. Unless `replace` is set, skips a library if its name, or the name of one of
    /// its functions, is already in use.
    pub(crate) async fn restore_backup(
        &self,
        executor: &Arc<Executor>,
        codes: &[Bytes],
        replace: bool,
    ) -> Result<RestoredNames, CommandResult> {
        let _turn = self.adding.lock().await;
        let known = self.read_libraries(executor).await?;
        let (mut restored, mut wanted) = (RestoredNames::default(), Vec::new());
        for code in codes {
            let library = compile_library(code)?;
            let present = known.get(&library.name);
            if present.is_some_and(|present| present.program.text == *code) {
                continue;
            }
            if replace || present.is_none() && conflicting_function(&known, &library).is_none() {
                restored.written += 1;
                wanted.push(code.clone());
            } else {
                restored.skipped.push(library.name);
            }
        }
        if !wanted.is_empty() {
            let payload = functions_payload(wanted.iter());
            self.restore_from_dump(
                executor,
                &[],
                LibrariesByName::clone(&known),
                &payload,
                Policy::Replace,
            )
            .await?;
        }
        Ok(restored)
    }

    async fn load_library(
        &self,
        executor: &Arc<Executor>,
        watched: &[WatchedKey],
        libraries: &LibrariesByName,
        code: &Bytes,
        replace: bool,
    ) -> Result<Reply, CommandResult> {
        let (name, _) = read_library(code).map_err(Reply::error)?;
        if let Some(there) = libraries.get(&name).filter(|_| !replace) {
            return Err(already_exists_error(there).into());
        }
        let library = compile_library(code)?;
        check_size_and_names(libraries, &library)?;
        self.change_libraries(
            executor,
            watched,
            &[copy_arguments(&[b"HSET", LIBRARIES_KEY, &name, code])],
        )
        .await?;
        Ok(Reply::Bulk(name))
    }

    /// Runs `commands` on the libraries as one transaction, and invalidates the cache on all nodes.
    async fn change_libraries(
        &self,
        executor: &Arc<Executor>,
        watched: &[WatchedKey],
        commands: &[Arguments],
    ) -> Result<Reply, CommandResult> {
        let change = transaction::build_exec_task(
            Db::OWN,
            INTERNAL_DB_QUORUM,
            watched,
            commands.iter().map(|args| (Db::OWN, args)),
        );
        let done = Box::pin(executor.run(change)).await;
        executor.script_catalog().invalidate_caches(false).await;
        match done.reply {
            Reply::Array(replies) => replies
                .into_iter()
                .find(Reply::is_error)
                .map_or(Ok(Reply::ok()), |error| {
                    Err(CommandResult::completed(error, done.wrote))
                }),
            _ => Err(done),
        }
    }

    fn function_stats(&self, executor: &Executor, libraries: &LibrariesByName) -> Reply {
        let running = executor
            .scripts
            .running()
            .longest_running_function()
            .map_or(Reply::Nil, |running| {
                let called = [Bytes::from_static(b"fcall"), running.name.clone()]
                    .into_iter()
                    .chain(running.given.clone());
                Reply::map([
                    ("name", Reply::Bulk(running.name.clone())),
                    ("command", Reply::array(called.map(Reply::Bulk))),
                    (
                        "duration_ms",
                        Reply::Int(running.duration().as_millis() as i64),
                    ),
                ])
            });
        let functions: usize = libraries
            .values()
            .map(|library| library.functions.len())
            .sum();
        let lua = Reply::map([
            ("libraries_count", Reply::Int(libraries.len() as i64)),
            ("functions_count", Reply::Int(functions as i64)),
        ]);
        Reply::map([
            ("running_script", running),
            ("engines", Reply::map([("LUA", lua)])),
        ])
    }

    async fn restore_from_dump(
        &self,
        executor: &Arc<Executor>,
        watched: &[WatchedKey],
        mut existing: LibrariesByName,
        payload: &Bytes,
        policy: Policy,
    ) -> Result<Reply, CommandResult> {
        let codes = read_dump(payload)?;
        let libraries: Vec<Library> = codes
            .iter()
            .map(compile_library)
            .collect::<Result<_, _>>()?;
        let mut changes = Vec::new();
        if policy == Policy::Flush {
            existing.clear();
            changes.push(copy_arguments(&[b"DEL", LIBRARIES_KEY]));
        }
        for library in &libraries {
            if policy == Policy::Append && existing.contains_key(&library.name) {
                let name = String::from_utf8_lossy(&library.name);
                return Err(Reply::error(format!("ERR Library {name} already exists")).into());
            }
            existing.remove(&library.name);
        }
        for library in libraries {
            check_size_and_names(&existing, &library)?;
            changes.push(copy_arguments(&[
                b"HSET",
                LIBRARIES_KEY,
                &library.name,
                &library.program.text,
            ]));
            existing.insert(library.name.clone(), Arc::new(library));
        }
        self.change_libraries(executor, watched, &changes).await
    }
}

fn function_list_reply(
    libraries: &LibrariesByName,
    pattern: Option<&Bytes>,
    with_code: bool,
) -> Reply {
    let fitting = libraries
        .values()
        .filter(|library| pattern.is_none_or(|p| glob::matches_nocase(p, &library.name)));
    Reply::array(fitting.map(|library| {
        let functions = library.functions.iter().map(|function| {
            let flags = function
                .flags
                .iter()
                .map(|flag| Reply::status(flag))
                .collect();
            Reply::map([
                ("name", Reply::Bulk(function.name.clone())),
                (
                    "description",
                    Reply::bulk_or_nil(function.description.clone()),
                ),
                ("flags", Reply::Set(flags)),
            ])
        });
        let shown = [
            ("library_name", Reply::Bulk(library.name.clone())),
            ("engine", Reply::bulk_static("LUA")),
            ("functions", Reply::array(functions)),
        ];
        let code = with_code.then(|| ("library_code", Reply::Bulk(library.program.text.clone())));
        Reply::map(shown.into_iter().chain(code))
    }))
}

fn dump(libraries: &LibrariesByName) -> Bytes {
    functions_payload(libraries.values().map(|library| &library.program.text))
}

/// Parses a `FUNCTION DUMP` payload into the libraries' source code.
fn read_dump(payload: &Bytes) -> Result<Vec<Bytes>, CommandError> {
    const TRUNCATED_PAYLOAD_ERROR: &str = "ERR failed loading the given functions payload";
    let (body, _) = DumpPayload::verify(payload).map_err(|_| BAD_FOOTER)?;
    let mut at = 0;
    let mut codes = Vec::new();
    while at < body.len() {
        if body.get(at) != Some(&OPCODE) {
            return Err("ERR given type is not a function".into());
        }
        let (text, next) =
            redynamo_rdb::read_string(body, at + 1).ok_or(TRUNCATED_PAYLOAD_ERROR)?;
        codes.push(text);
        at = next;
    }
    Ok(codes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_dump_round_trips_and_a_corrupted_one_is_rejected() {
        let code = |name: &str, more: usize| {
            let text = format!(
                "#!lua name={name}\nredis.register_function('{name}', function() end) --{}",
                "x".repeat(more)
            );
            Bytes::from(text)
        };
        let codes = [code("a", 0), code("b", 100), code("c", 20_000)];
        let known: LibrariesByName = codes
            .iter()
            .map(|code| compile_library(code).unwrap())
            .map(|one| (one.name.clone(), one.into()))
            .collect();
        let dumped = dump(&known);
        assert_eq!(read_dump(&dumped).unwrap(), codes);
        for at in [0, 5, dumped.len() - 1] {
            let mut wrong = dumped.to_vec();
            wrong[at] ^= 1;
            assert!(read_dump(&wrong.into()).is_err());
        }
    }
}
