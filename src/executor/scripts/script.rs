//! Runs a script as one internal command over one draft, with the same guarantees as a transaction. Replicas receive the script's
//! changes, never the script.
//!
//! Loaded scripts are ordinary rows in an internal database, so they are replicated and repaired like other data. Each node also
//! caches the scripts that it has used. A script sent with `EVAL` is only cached, and peers can fetch it from there. As in Redis,
//! it is eventually evicted, and clients send it again.

use std::convert::identity;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use super::read_keys::ReadKeys;
use crate::Executor;
use redynamo_base::id::Db;
use redynamo_base::num::parse_i64;
use redynamo_commands::core::errors::SYNTAX;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::ClusterCall;
use redynamo_commands::script_host::on_draft::{self, ScriptRunContext, What};
use redynamo_commands::scripting::{
    NO_SCRIPT, NO_SCRIPT_TO_SHOW, Notice, Script, ScriptingSubcommand,
};
use redynamo_commands::{Answer, Call, Session};
use redynamo_lua::{self as lua, Permissions, Program};
use redynamo_model::{Draft, KeyReader};
use redynamo_peer::{ClientRequest, Request};
use redynamo_replication::shared::running_scripts::RunningScripts;
use redynamo_replication::shared::script_call::{EVAL, KEY_COUNT_INDEX, key_count};
use redynamo_replication::{CommandResult, Task, arguments};
use redynamo_resp::Reply;

/// The length of a script's SHA-1 in hex digits.
const SHA_DIGITS: usize = 40;

/// The maximum size of the script cache, in bytes.
const MAX_CACHE_BYTES: u64 = 64 * 1024 * 1024;

/// The quorum of the cluster's internal database.
pub const INTERNAL_DB_QUORUM: Quorum = Quorum {
    read: Some(2),
    write: Some(2),
    ..Quorum::PLAIN
};

/// A node's cached and running scripts.
pub struct Scripts {
    known: RwLock<Cache<Bytes, Arc<Program>, ScriptWeigher>>,
    running: RunningScripts,
}

/// A script or function that is ready to run.
#[derive(Clone)]
pub struct ResolvedScript {
    /// The script, or the function's library.
    pub program: Arc<Program>,
    /// The function's name; `None` for a script.
    pub function: Option<Bytes>,
    pub permissions: Permissions,
    /// The seed of one call's random numbers, which all its evaluations share. Without it, each evaluation draws its own.
    pub seed: Option<u64>,
}

impl From<Arc<Program>> for ResolvedScript {
    fn from(program: Arc<Program>) -> Self {
        ResolvedScript {
            permissions: program.permissions,
            program,
            function: None,
            seed: None,
        }
    }
}

#[derive(Clone)]
struct ScriptWeigher;

impl Weighter<Bytes, Arc<Program>> for ScriptWeigher {
    fn weight(&self, _: &Bytes, program: &Arc<Program>) -> u64 {
        program.text.len() as u64 + 256
    }
}

impl Scripts {
    pub(crate) fn new(running: &RunningScripts) -> Self {
        Scripts {
            known: RwLock::new(Cache::with_weighter(MAX_CACHE_BYTES, ScriptWeigher)),
            running: running.clone(),
        }
    }

    fn get(&self, sha: &Bytes) -> Option<Arc<Program>> {
        self.known.read().get(sha).cloned()
    }

    fn insert(&self, program: Program) -> Arc<Program> {
        let program = Arc::new(program);
        self.known
            .write()
            .insert(program.sha.clone(), program.clone());
        program
    }

    pub(crate) fn set_max_bytes(&self, bytes: usize) {
        self.known
            .write()
            .set_capacity(MAX_CACHE_BYTES.min(bytes as u64));
    }

    /// Returns the number of cached scripts and their size in bytes.
    pub fn cached_count_and_bytes(&self) -> (u64, u64) {
        let known = self.known.read();
        (known.len() as u64, known.weight())
    }

    pub fn clear(&self) {
        self.known.write().clear();
    }

    pub fn running(&self) -> &RunningScripts {
        &self.running
    }
}

/// Builds the internal `.EVAL` command that runs a script. It is routed to the coordinator of the key given as `routing_key`.
/// `caller` is the client, with the command by which it has called the script.
pub fn build_eval_task(
    db: Db,
    quorum: Quorum,
    script: &ResolvedScript,
    read_only: bool,
    caller: Option<(&Session, &[u8])>,
    routing_key: &Bytes,
    (keys, args): (&[Bytes], &[Bytes]),
) -> Task {
    let ResolvedScript {
        program,
        function,
        seed,
        ..
    } = script;
    let mut number = itoa::Buffer::new();
    let rights = match (function, read_only) {
        (None, true) => Bytes::from_static(b"r"),
        (None, false) => Bytes::from_static(b"w"),
        (Some(name), _) => [if read_only { b"r" } else { b"w" }, &name[..]]
            .concat()
            .into(),
    };
    // The key count shares the buffer.
    let mut code = Vec::with_capacity(96);
    code.extend(number.format(program.code).as_bytes());
    if let Some(seed) = seed {
        code.push(b':');
        code.extend(number.format(seed.cast_signed()).as_bytes());
        if let Some((session, _)) = caller {
            code.push(b':');
            // The path of a Unix socket may have a space, which would end this part.
            let client = [&session.user[..], b"\0", session.addr.as_bytes()]
                .into_iter()
                .flatten();
            code.extend(client.map(|&byte| if byte == b' ' { b'_' } else { byte }));
        }
    }
    if let Some(rights) = caller.and_then(|(session, command)| session.caller(command)) {
        code.push(b' ');
        code.extend(rights);
    }
    let end = code.len();
    code.extend(number.format(keys.len()).as_bytes());
    let mut code = Bytes::from(code);
    let count = code.split_off(end);
    let head = [
        Bytes::from_static(b".EVAL"),
        program.sha.clone(),
        rights,
        code,
        program.text.clone(),
        routing_key.clone(),
        count,
    ];
    let rest = keys.iter().chain(args).cloned();
    Task::new(&EVAL, arguments(head.into_iter().chain(rest)), db, quorum)
}

/// Lets a script that may write do so even if the node that runs it takes its own limit, or that of the script's first database, to
/// be reached. This is encoded as the access flag `o`.
pub fn exempt_from_max_data(task: &mut Task) {
    if let Some(rights) = task.args.get_mut(2)
        && let Some(function) = rights.strip_prefix(b"w")
    {
        *rights = [b"o", function].concat().into();
    }
}

pub(crate) fn is_exempt_from_max_data(call: &Call) -> bool {
    matches!(call.arg(2).first(), Some(b'o' | b'O'))
}

/// Makes a script task also [return the keys that it reads](super::read_keys). This is encoded by capitalizing the
/// access flag in its arguments.
pub fn enable_read_key_reporting(task: &mut Task) {
    if let Some(rights) = task.args.get_mut(2)
        && let Some((first, function)) = rights.split_first()
    {
        *rights = [&[first.to_ascii_uppercase()], function].concat().into();
    }
}

/// Splits argument 3 of `.EVAL` into `offset[:seed[:client]]`, with the offset at which the Lua code starts in the script's text, and, if ACL
/// rules restrict the user, the encoded [`caller`](redynamo_commands::core::session::Session::caller).
pub(crate) fn split_lua_offset_and_caller_arg<'a>(call: &Call<'a>) -> (&'a [u8], Option<&'a [u8]>) {
    let mut parts = call.arg(3).splitn(2, |byte| *byte == b' ');
    (parts.next().unwrap_or_default(), parts.next())
}

/// Runs the script or function of an internal `.EVAL` command, collecting its writes in `draft`. Argument 2 is `r` (read-only),
/// `w` or [`o`](exempt_from_max_data), followed by the function name, if any.
pub(crate) fn run_eval(call: &Call, draft: &mut Draft, around: ScriptRunContext) -> Answer {
    let count = key_count(call.args).ok_or(SYNTAX)?;
    let (code, caller) = split_lua_offset_and_caller_arg(call);
    if caller.is_some() && around.caller.is_none() {
        return Err(
            "NOPERM the user who called this script is not known on the node that runs it".into(),
        );
    }
    let mut parts = code.splitn(3, |byte| *byte == b':');
    let code = parts.next().and_then(parse_i64);
    let code = code.and_then(|it| usize::try_from(it).ok()).ok_or(SYNTAX)?;
    let seed = match parts.next().map(parse_i64) {
        Some(seed) => seed.ok_or(SYNTAX)?.cast_unsigned(),
        None => KeyReader::next_random(draft),
    };
    let (rights, function) = call.arg(2).split_first().ok_or(SYNTAX)?;
    let program = Program {
        sha: call.arg(1).clone(),
        text: call.arg(4).clone(),
        code,
        permissions: Permissions::default(),
    };
    let function = (!function.is_empty()).then(|| call.arg(2).slice(1..));
    let (keys, args) = call
        .args
        .get(KEY_COUNT_INDEX + 1..)
        .unwrap_or_default()
        .split_at(count);
    let what = What {
        program: &program,
        function: function.as_ref(),
        keys,
        args,
        read_only: rights.eq_ignore_ascii_case(&b'r'),
        seed,
        client: parts.next().unwrap_or_default(),
    };
    if rights.is_ascii_lowercase() {
        return on_draft::run(&what, draft, around);
    }
    let mut read = ReadKeys::default();
    let listing = ScriptRunContext {
        caller: around.caller,
        data_limit: around.data_limit,
        overseer: around.overseer,
        ran: &mut |call, reply, draft| {
            read.record(call);
            (around.ran)(call, reply, draft)
        },
        note: around.note,
        publish: around.publish,
        questions: around.questions,
        log: around.log,
        time_ms: around.time_ms,
    };
    let reply = on_draft::run(&what, draft, listing)?;
    Ok(read.attach_to(reply))
}

/// Finds, stores, removes and kills scripts on all nodes.
#[derive(Clone, Copy)]
pub struct ScriptCatalog<'a> {
    executor: &'a Arc<Executor>,
    scripts: &'a Scripts,
}

impl Executor {
    pub fn script_catalog(self: &Arc<Self>) -> ScriptCatalog<'_> {
        ScriptCatalog {
            executor: self,
            scripts: &self.scripts,
        }
    }
}

impl ScriptCatalog<'_> {
    /// Resolves a script from the local cache, or from the source sent with `EVAL`.
    ///
    /// # Errors
    /// `Some(reply)` if the script's shebang line is invalid; `None` if the script must be fetched from other nodes.
    pub fn resolve_locally(self, script: &Script) -> Result<ResolvedScript, Option<Reply>> {
        match script {
            Script::Sha(sha) => self.scripts.get(sha).map(ResolvedScript::from).ok_or(None),
            Script::Text(text) => {
                let program = Program::new(text.clone()).map_err(|why| Some(Reply::error(why)))?;
                let known = self.scripts.get(&program.sha);
                Ok(known
                    .unwrap_or_else(|| self.scripts.insert(program.owned()))
                    .into())
            }
            Script::Function(name) => {
                let found = self.executor.libraries.find(name).ok_or(None)?;
                self.executor.libraries.spawn_reload_if_due(self.executor);
                Ok(found)
            }
        }
    }

    /// Finds the script that a client calls, asking other nodes if this one does not know it.
    pub async fn find_script(self, script: &Script) -> Result<ResolvedScript, Reply> {
        match self.resolve_locally(script) {
            Err(None) => {}
            known => return known.map_err(|refused| refused.unwrap_or(Reply::Nil)),
        }
        let sha = match script {
            Script::Function(name) => {
                return self
                    .executor
                    .libraries
                    .find_function(self.executor, name)
                    .await;
            }
            Script::Sha(sha) | Script::Text(sha) => sha,
        };
        match self.fetch_source(sha).await {
            Reply::Bulk(text) => Program::new(text)
                .map(|program| self.scripts.insert(program).into())
                .map_err(Reply::error),
            Reply::Nil => Err(Reply::error(NO_SCRIPT)),
            failed => Err(failed),
        }
    }

    /// Fetches a script's source from the internal database, or else from a peer's cache.
    async fn fetch_source(self, sha: &Bytes) -> Reply {
        match self.run_on_internal_db(&[b"GET", sha]).await.reply {
            Reply::Bulk(text) => Reply::Bulk(text),
            nothing => {
                let answers = self.broadcast_notice(Notice::Find(sha.clone())).await;
                answers
                    .into_iter()
                    .map(|answer| answer.reply)
                    .find(|answer| matches!(answer, Reply::Bulk(_)))
                    .unwrap_or(nothing)
            }
        }
    }

    /// Runs a command on the cluster's internal database.
    pub(crate) async fn run_on_internal_db(self, args: &[&[u8]]) -> CommandResult {
        let args = arguments(args.iter().map(|arg| Bytes::copy_from_slice(arg)));
        let spec = match redynamo_commands::resolve(&args) {
            Ok(spec) => spec,
            Err(error) => return error.into(),
        };
        Box::pin(
            self.executor
                .run(Task::new(spec, args, Db::OWN, INTERNAL_DB_QUORUM)),
        )
        .await
    }

    /// Runs a `SCRIPT` or `FUNCTION` subcommand.
    pub(crate) async fn run_subcommand(self, subcommand: ScriptingSubcommand) -> CommandResult {
        match subcommand {
            ScriptingSubcommand::Load(text) => self.load_script(text).await,
            ScriptingSubcommand::Exist(shas) => {
                let mut known = Vec::with_capacity(shas.len());
                for sha in &shas {
                    let here = self.scripts.get(sha).is_some();
                    known.push(Reply::Int(
                        (here || matches!(self.fetch_source(sha).await, Reply::Bulk(_))).into(),
                    ));
                }
                Reply::Array(known).into()
            }
            ScriptingSubcommand::Show(sha) => match self.scripts.get(&sha) {
                Some(program) => Reply::Bulk(program.text.clone()).into(),
                None => match self.fetch_source(&sha).await {
                    Reply::Nil => Reply::error(NO_SCRIPT_TO_SHOW).into(),
                    found => found.into(),
                },
            },
            ScriptingSubcommand::Flush => self.flush_scripts().await,
            ScriptingSubcommand::Kill { function } => self.kill_script(function).await,
            ScriptingSubcommand::Functions(subcommand) => {
                self.executor
                    .libraries
                    .run_subcommand(self.executor, subcommand)
                    .await
            }
        }
    }

    async fn load_script(self, text: Bytes) -> CommandResult {
        let program = match Program::new(text) {
            Ok(program) => program.owned(),
            Err(why) => return Reply::error(why).into(),
        };
        if let Err(why) = lua::check(&program) {
            return Reply::error(why).into();
        }
        let store = [&b"SET"[..], &program.sha, &program.text];
        let mut stored = self.run_on_internal_db(&store).await;
        // The coordinator may have failed. Storing a script is idempotent, so retry.
        if matches!(stored.outcome, CommandOutcome::Unknown(_)) {
            stored = self.run_on_internal_db(&store).await;
        }
        if stored.reply.is_error() {
            return stored;
        }
        Reply::Bulk(self.scripts.insert(program).sha.clone()).into()
    }

    async fn flush_scripts(self) -> CommandResult {
        let task = Task::new(&EVAL, arguments([]), Db::OWN, Quorum::default());
        let listed = Box::pin(self.executor.run_cluster_call(
            ClusterCall::Keys("*".into()),
            task,
            None.into(),
        ))
        .await;
        let Reply::Array(names) = listed.reply else {
            return listed;
        };
        for name in names {
            // Only the keys that are SHA-1 digests hold scripts.
            if let Reply::Bulk(name) = name
                && name.len() == SHA_DIGITS
            {
                let removed = self.run_on_internal_db(&[b"DEL", &name]).await;
                if removed.reply.is_error() {
                    return removed;
                }
            }
        }
        self.invalidate_caches(true).await;
        Reply::ok().into()
    }

    /// Invalidates the script cache on all nodes, or the function cache if `is_script_cache` is false.
    pub(crate) async fn invalidate_caches(self, is_script_cache: bool) {
        let notice = if is_script_cache {
            Notice::ForgetScripts
        } else {
            Notice::ReadFunctions
        };
        self.handle_notice(&notice);
        self.broadcast_notice(notice).await;
    }

    /// Handles a peer's request to find, forget or kill scripts.
    pub fn handle_notice(self, notice: &Notice) -> CommandResult {
        match notice {
            Notice::Find(sha) => {
                let text = self.scripts.get(sha).map(|program| program.text.clone());
                return Reply::bulk_or_nil(text).into();
            }
            Notice::ForgetScripts => self.scripts.clear(),
            Notice::ReadFunctions => self.executor.libraries.invalidate(),
            Notice::End { function } => {
                return self.scripts.running().kill(*function).into();
            }
        }
        Reply::ok().into()
    }

    /// Sends a request to find, forget or kill scripts to all live peers, and returns their results.
    async fn broadcast_notice(self, notice: Notice) -> Vec<CommandResult> {
        let answers = self
            .executor
            .call_live_peers(&Request::Client(ClientRequest::Scripts(notice)))
            .await;
        let finished = |answer| CommandResult::from_response(answer, identity);
        answers.into_iter().filter_map(finished).collect()
    }

    /// Kills the busy script, on whichever node it runs.
    async fn kill_script(self, is_function: bool) -> CommandResult {
        let here = self.handle_notice(&Notice::End {
            function: is_function,
        });
        if !is_not_busy_error(&here) {
            return here;
        }
        let answers = self
            .broadcast_notice(Notice::End {
                function: is_function,
            })
            .await;
        answers
            .into_iter()
            .find(|answer| !is_not_busy_error(answer))
            .unwrap_or(here)
    }
}

/// Returns whether `SCRIPT KILL` or `FUNCTION KILL` failed with `NOTBUSY`, because there was no script to kill.
fn is_not_busy_error(finished: &CommandResult) -> bool {
    finished.outcome == CommandOutcome::NotDone(Obstacle::NotBusy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_replication::shared::script_call::key_positions;

    #[test]
    fn keys_are_extracted_from_an_internal_script_call_unless_its_key_count_is_invalid() {
        let program: ResolvedScript = Arc::new(Program::new("return 1".into()).unwrap()).into();
        let keys_of_it = ["a".into(), "b".into()];
        let args = ["c".into()];
        let task = build_eval_task(
            Db(0),
            Quorum::default(),
            &program,
            false,
            None,
            &"a".into(),
            (&keys_of_it, &args),
        );
        let named: Vec<&[u8]> = key_positions(&task.args)
            .into_iter()
            .map(|at| &task.args[at][..])
            .collect();
        assert_eq!(named, [b"a", b"a", b"b"]);
        for count in ["x", "-1", "4", "9223372036854775807"] {
            let mut args = task.args.clone();
            args[KEY_COUNT_INDEX] = count.into();
            assert!(key_positions(&args).is_empty(), "{count}");
        }
    }
}
