//! Runs a script for a client, as one atomic step over any keys. A script that declares no keys is routed by the first that it uses.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;

use super::Server;
use super::tracking::lists_reads;
use redynamo_base::rng::Rng;
use redynamo_cluster::SCRIPT_CLIENTS;
use redynamo_commands::core::errors::check_key_length;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::Handler;
use redynamo_commands::script_host::verify::{forbidden, may_call, verify};
use redynamo_commands::scripting::ScriptCall;
use redynamo_commands::{Call, CommandError, Session, Spec};
use redynamo_executor::scripts::read_keys;
use redynamo_executor::scripts::script::{self, ResolvedScript};
use redynamo_lua::{self as lua, Called, ScriptHost, ScriptLog};
use redynamo_node::Node;
use redynamo_replication::shared::running_scripts;
use redynamo_replication::{CommandResult, StartedCommand, Task};
use redynamo_resp::{Arguments, Reply};

/// A client's call of a script or function, with everything needed to run it.
#[derive(Clone, Copy)]
struct Calling<'a> {
    node: &'a Node,
    found: &'a ResolvedScript,
    args: &'a [Bytes],
    called: &'a ScriptCall,
    quorum: Quorum,
}

impl Server {
    pub(crate) fn start_script(
        self: &Arc<Self>,
        node: &Arc<Node>,
        session: &Session,
        called: ScriptCall,
        args: Arguments,
        quorum: Quorum,
    ) -> StartedCommand {
        let catalog = node.executor.script_catalog();
        match catalog.resolve_locally(&called.script) {
            Ok(found) => self.start_found_script(node, session, (found, called, args), quorum),
            Err(Some(refused)) => StartedCommand::Done(refused.into()),
            Err(None) => {
                let (server, node, session) = (self.clone(), node.clone(), session.clone());
                StartedCommand::Later(Box::pin(async move {
                    let catalog = node.executor.script_catalog();
                    let call = match catalog.find_script(&called.script).await {
                        Ok(found) => (found, called, args),
                        Err(refused) => return refused.into(),
                    };
                    let started = server.start_found_script(&node, &session, call, quorum);
                    node.executor.await_finished(started).await
                }))
            }
        }
    }

    fn start_found_script(
        self: &Arc<Self>,
        node: &Arc<Node>,
        session: &Session,
        (found, called, args): (ResolvedScript, ScriptCall, Arguments),
        quorum: Quorum,
    ) -> StartedCommand {
        let found = with_seed(node, found);
        let calling = Calling {
            node,
            found: &found,
            args: &args,
            called: &called,
            quorum,
        };
        let place = match calling.place(session) {
            Ok(place) => place,
            Err(reply) => return StartedCommand::Done(reply.into()),
        };
        let task = calling.task(session, &place);
        let for_client = |finished| self.track_script_reads(session, quorum, finished);
        let started = match node
            .executor
            .start_atomic_cross_slot_task(task, session.mode)
        {
            StartedCommand::Done(finished) if !finished.needs_other_regions() => {
                return StartedCommand::Done(for_client(finished));
            }
            StartedCommand::Committed(finished, ticket) => {
                return StartedCommand::Committed(for_client(finished), ticket);
            }
            started => started,
        };
        let (server, node, session) = (self.clone(), node.clone(), session.clone());
        StartedCommand::Later(Box::pin(async move {
            let mut finished = node.executor.await_finished(started).await;
            if finished.needs_other_regions() {
                let calling = Calling {
                    node: &node,
                    found: &found,
                    args: &args,
                    called: &called,
                    quorum,
                };
                let task = calling.task(&session, &place);
                finished = Box::pin(server.run_with_questions(&node, &session, task)).await;
            }
            server.track_script_reads(&session, quorum, finished)
        }))
    }

    /// Strips the list of keys read from a script's result, and registers those keys for `CLIENT TRACKING`.
    fn track_script_reads(
        &self,
        session: &Session,
        quorum: Quorum,
        mut finished: CommandResult,
    ) -> CommandResult {
        if lists_reads(session, quorum) {
            finished.reply =
                read_keys::track_and_strip_read_keys(finished.reply, &self.tracking, session.id);
        }
        finished
    }

    /// Whether a command is a script that may write.
    pub(crate) async fn is_writing_script(
        &self,
        node: &Node,
        spec: &'static Spec,
        args: &Arguments,
    ) -> bool {
        let Handler::Script(run) = spec.run else {
            return false;
        };
        let Some(called) = run(&Call { spec, args }).ok().filter(|it| !it.read_only) else {
            return false;
        };
        let catalog = node.executor.script_catalog();
        let found = catalog.find_script(&called.script).await.ok();
        !found.is_some_and(|found| found.permissions.no_writes)
    }

    /// Builds the internal `.EVAL` command that runs a script inside a transaction. Returns an error reply if the script is
    /// unknown or not allowed to run.
    pub(crate) async fn held_script(
        self: &Arc<Self>,
        node: &Arc<Node>,
        session: &Session,
        called: ScriptCall,
        args: &Arguments,
    ) -> Result<Arguments, Reply> {
        let catalog = node.executor.script_catalog();
        let found = with_seed(node, catalog.find_script(&called.script).await?);
        let calling = Calling {
            node,
            found: &found,
            args,
            called: &called,
            quorum: session.quorum,
        };
        let place = calling.keys().first().cloned().unwrap_or_default();
        match calling.refusal(session) {
            Some(refused) => Err(refused),
            None => Ok(calling.task(session, &place).args),
        }
    }
}

/// Returns the task of a script that can wait in a pipeline: this node knows it, it may run, and it names its first key.
pub(crate) fn script_for_pipeline(
    node: &Node,
    session: &Session,
    spec: &'static Spec,
    args: &Arguments,
) -> Option<Task> {
    let Handler::Script(parse) = spec.run else {
        return None;
    };
    let call = Call { spec, args };
    // Resolving an `EVAL` stores its script, which takes the right to call it.
    if !spec.allows(args.len())
        || !session.authenticated
        || session.tracking.is_some()
        || session.may(&call, session.db).is_err()
    {
        return None;
    }
    let called = parse(&call).ok()?;
    let catalog = node.executor.script_catalog();
    let calling = Calling {
        node,
        found: &with_seed(node, catalog.resolve_locally(&called.script).ok()?),
        args,
        called: &called,
        quorum: session.quorum,
    };
    let place = calling.keys().first().filter(|key| !key.is_empty())?;
    calling
        .refusal(session)
        .is_none()
        .then(|| calling.task(session, place))
}

/// Draws the seed of a call. If a repeated evaluation drew anew, the draws that cause the repetition would be rarer than the others.
fn with_seed(node: &Node, script: ResolvedScript) -> ResolvedScript {
    thread_local! {
        /// A number from the system would cost a system call.
        static SEEDS: RefCell<Option<Rng>> = const { RefCell::new(None) };
    }
    let first = || Rng::new(node.executor.env().random());
    let draw = || SEEDS.with_borrow_mut(|it| it.get_or_insert_with(first).next_u64());
    let is_understood = node.executor.view().load().all_support(SCRIPT_CLIENTS);
    ResolvedScript {
        seed: is_understood.then(draw),
        ..script
    }
}

impl Calling<'_> {
    fn keys(&self) -> &[Bytes] {
        self.args.get(self.called.keys.clone()).unwrap_or_default()
    }

    fn rest(&self) -> &[Bytes] {
        self.args.get(self.called.keys.end..).unwrap_or_default()
    }

    fn read_only(&self) -> bool {
        self.called.read_only || self.found.permissions.no_writes
    }

    /// Returns the name of the invoking command, such as `EVAL`.
    fn command(&self) -> &[u8] {
        self.args.first().map_or(&[], |name| name)
    }

    /// The error if the script's flags forbid this call, or if a key is too long.
    fn refusal(&self, session: &Session) -> Option<Reply> {
        let too_long = || {
            let checked = self.keys().iter().try_for_each(check_key_length);
            checked.err().map(CommandError::into_reply)
        };
        forbidden(self.found.permissions, self.called.read_only, session.mode).or_else(too_long)
    }

    /// Returns the key by which the call is routed, or the reply if it is refused or calls no command.
    fn place(&self, session: &Session) -> Result<Bytes, Reply> {
        if let Some(refused) = self.refusal(session) {
            return Err(refused);
        }
        let is_alone = || self.node.executor.view().load().is_sole_member();
        let place = match self.keys().first() {
            None if self.quorum.report || !is_alone() => self.first_key(session)?,
            first => first.cloned(),
        };
        Ok(place.unwrap_or_default())
    }

    /// Finds the first key of a script that declares none; `None` if its first command has no key.
    /// If the script calls no command, `Err` holds its reply.
    fn first_key(&self, session: &Session) -> Result<Option<Bytes>, Reply> {
        let mut probe = FirstKeyProbe {
            session,
            read_only: self.read_only(),
            found: None,
        };
        let (run, env) = (self.begin(), self.node.executor.env());
        let input = lua::ScriptInput {
            program: &self.found.program,
            function: self.found.function.as_ref(),
            keys: self.keys(),
            args: self.rest(),
            seed: self.found.seed.unwrap_or_else(|| env.random()),
            overseer: &run,
        };
        let reply = lua::run(&input, &mut probe);
        probe.found.ok_or(reply)
    }

    /// Registers the script as running, without locking any data.
    fn begin(&self) -> running_scripts::RunGuard<'_> {
        let (program, function) = (&self.found.program, &self.found.function);
        let name = function.as_ref().unwrap_or(&program.sha).clone();
        let executor = &self.node.executor;
        let given = self.args.get(2..).unwrap_or_default();
        let running = executor.scripts().running();
        let script = (name, function.is_some());
        running.register_script_run(&**executor.env(), script, &program.sha, given)
    }

    /// Builds the task that runs the script. `place` is the key by which the task is routed.
    fn task(&self, session: &Session, place: &Bytes) -> Task {
        let (keys, rest) = (self.keys(), self.rest());
        let mut task = script::build_eval_task(
            session.db,
            self.quorum,
            self.found,
            self.read_only(),
            Some((session, self.command())),
            place,
            (keys, rest),
        );
        // This node has just confirmed or withdrawn its finding that the data is too large; the coordinator's may be outdated.
        let credits = self.node.executor.write_credits();
        if self.found.permissions.allow_oom
            || credits.of_node().is_throttling_writes() && credits.refusal(session.db).is_none()
        {
            script::exempt_from_max_data(&mut task);
        }
        task.requester.clone_from(&session.requester);
        if lists_reads(session, self.quorum) {
            script::enable_read_key_reporting(&mut task);
        }
        task
    }
}

/// Aborts a script at its first command, and records that command's first key.
struct FirstKeyProbe<'a> {
    session: &'a Session,
    read_only: bool,
    found: Option<Option<Bytes>>,
}

impl ScriptHost for FirstKeyProbe<'_> {
    fn call(&mut self, args: &[Bytes]) -> Called {
        match verify(args, self.read_only) {
            Ok(spec) => {
                let call = Call { spec, args };
                let first = call.keys().next();
                self.found = Some(first.filter(|key| check_key_length(key).is_ok()).cloned());
                Called::Ended
            }
            Err(refused) => Called::Answered(refused),
        }
    }

    fn take_log(&mut self, log: ScriptLog) {
        if self.found.is_none() {
            log.write();
        }
    }

    fn may_call(&mut self, args: &[Bytes]) -> Option<bool> {
        may_call(Some(self.session), args, self.session.db)
    }
}
