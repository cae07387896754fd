//! Runs a script atomically, collecting its writes in one draft.
//!
//! The draft's regions stay locked while the script runs. The script sees its own writes, other clients see no partial state, and
//! all writes commit together. As in Redis, a script error keeps the earlier writes.
//!
//! A script may use any key that the draft covers, declared or not. Commands that cannot run on a draft are
//! [`Questions`] to the node.

use bytes::Bytes;

use crate::core::audit;
use crate::core::call::int_as;
use crate::core::errors::check_key_length;
use crate::core::handling::InScript;
use crate::core::outcome::Obstacle;
use crate::core::questions::Questions;
use crate::core::spec::{Flags, Handler};
use crate::node::pubsub::News;
use crate::{Answer, Call, CommandError, Prefixed};
use redynamo_base::id::Db;
use redynamo_lua::{self as lua, Called, Overseer, Program, ScriptHost, ScriptLog};
use redynamo_model::{Draft, Fault};
use redynamo_resp::Reply;

use super::verify::{Caller, may_call, verify};

/// The rights and callbacks of a running script.
pub struct ScriptRunContext<'a> {
    /// The client whose rights apply; `None` for unrestricted access.
    pub caller: Option<Caller<'a>>,
    /// Returns the refusal for adding data to a database, if a limit is reached. It applies only to the script's first write, so
    /// that the script is not stopped halfway.
    pub data_limit: Option<&'a dyn Fn(Db) -> Option<&'static str>>,
    /// Decides when the script must stop.
    pub overseer: &'a dyn Overseer,
    /// Called after every command, even one that failed or accessed no rows. Returns false to stop a run that cannot take effect.
    pub ran: &'a mut dyn FnMut(&Call, &Reply, &Draft) -> bool,
    /// Called after each successful data command and before the next one, so that the callback can inspect that command's changes
    /// in the draft.
    pub note: &'a mut dyn FnMut(&Call, &mut Draft),
    /// Publishes a message from the script, and returns the number of receivers.
    pub publish: &'a mut dyn FnMut(News) -> usize,
    pub questions: Option<&'a dyn Questions>,
    /// Collects the lines of `redis.log`.
    pub log: &'a mut ScriptLog,
    /// What `TIME` returns, if not the time of the draft.
    pub time_ms: Option<u64>,
}

/// Why a script was aborted.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    /// The script uses a key outside the draft's regions, or has asked a question whose answer is not known yet.
    Elsewhere,
    /// The script ran out of memory.
    Outgrown,
    /// Reading a streamed reply failed with this error.
    Unread(Bytes),
    /// Rows could not be read or changed.
    Fault(Fault),
}

/// The script or function to run, with its arguments.
#[derive(Clone, Copy)]
pub struct What<'a> {
    /// The script, or the library of a function.
    pub program: &'a Program,
    /// The function's name; `None` for a script.
    pub function: Option<&'a Bytes>,
    pub keys: &'a [Bytes],
    /// The arguments after the keys.
    pub args: &'a [Bytes],
    pub read_only: bool,
    /// Determines `math.random` and the picks of commands such as `SPOP`, so that a repeated run draws the same.
    pub seed: u64,
    /// The client as `USER\0ADDRESS`, for the history. Empty if its node does not say.
    pub client: &'a [u8],
}

/// Runs a script, collecting its writes in `draft`.
///
/// # Errors
/// Fails on a storage fault, if the script was stopped, or if it needs a region outside the draft ([`Obstacle::OtherRegion`]).
/// The caller must then discard the draft.
pub fn run(what: &What, draft: &mut Draft, around: ScriptRunContext) -> Answer {
    draft.set_time_and_seed(draft.now(), what.seed);
    // Restore the selected database afterwards, so that a `SELECT` in the script does not affect the caller.
    draft.in_database(draft.db(), |draft| run_selecting(what, draft, around))
}

fn run_selecting(what: &What, draft: &mut Draft, around: ScriptRunContext) -> Answer {
    let input = lua::ScriptInput {
        program: what.program,
        function: what.function,
        keys: what.keys,
        args: what.args,
        seed: what.seed,
        overseer: around.overseer,
    };
    let mut host = DraftHost {
        draft,
        around,
        read_only: what.read_only,
        client: what.client,
        end: None,
    };
    let reply = lua::run(&input, &mut host);
    match host.end {
        // Fail if the script was asked to stop, even if it finished before noticing the request.
        None => match input.overseer.must_end() {
            Some(why) => Err(format!("ERR {why}").into()),
            None => Ok(reply),
        },
        Some(End::Elsewhere) => Err(Obstacle::OtherRegion.into()),
        Some(End::Outgrown) => Err(lua::OUTGROWN.into()),
        Some(End::Unread(why)) => Err(String::from_utf8_lossy(&why).into_owned().into()),
        Some(End::Fault(fault)) => Err(CommandError::Fault(fault)),
    }
}

/// Reads the streamed parts of a reply into memory. Can fail on memory exhaustion or damaged data.
fn read_whole(reply: Reply) -> Result<Reply, Bytes> {
    match reply {
        Reply::Long(long) => match long.whole() {
            Reply::Error(why) => Err(why),
            whole => Ok(whole),
        },
        Reply::Named(pairs) => {
            let whole = |(name, value)| read_whole(value).map(|value| (name, value));
            let pairs: Result<_, _> = pairs.into_iter().map(whole).collect();
            pairs.map(Reply::Named)
        }
        reply => Ok(reply),
    }
}

struct DraftHost<'a, 'd, 'h> {
    draft: &'a mut Draft<'h>,
    around: ScriptRunContext<'d>,
    read_only: bool,
    client: &'a [u8],
    end: Option<End>,
}

impl DraftHost<'_, '_, '_> {
    fn ended(&mut self, why: End) -> Called {
        self.end = Some(why);
        Called::Ended
    }

    fn answered(&mut self, call: &Call, reply: Reply) -> Called {
        if (self.around.ran)(call, &reply, self.draft) {
            Called::Answered(reply)
        } else {
            self.ended(End::Fault(Fault::Stopped))
        }
    }

    #[cold]
    fn add_event(&mut self, call: &Call) {
        let client = String::from_utf8_lossy(self.client);
        let (user, address) = client.split_once('\0').unwrap_or(("?", "?"));
        let event = audit::event_of(call, self.draft.db(), user.as_bytes(), address);
        self.around.log.add_event(event.remarking("in a script"));
    }

    fn covers(&self, call: &Call) -> bool {
        let covers = |key: &Bytes| self.draft.scope().covers(key);
        let names_its_keys = || !call.reads_undeclared_keys() && call.keys().next().is_some();
        self.draft.scope().covers_all_keys() || names_its_keys() && call.keys().all(covers)
    }

    /// Runs a command that a script calls and that accesses no keys, such as `PUBLISH` or `TIME`. Returns `None` if it is
    /// a question to the node.
    fn plain(&mut self, call: &Call) -> Option<Reply> {
        match call.spec.in_script {
            InScript::Publishes | InScript::PublishesToShard => {
                Some(Reply::Int((self.around.publish)(News::of(call)?) as i64))
            }
            InScript::DoesNotWait(reply) => Some(reply()),
            InScript::Echoes if call.args.len() == 1 => Some(Reply::status("PONG")),
            InScript::Echoes => Some(Reply::Bulk(call.arg(1).clone())),
            // The time is frozen while a script runs.
            InScript::Time => {
                let now = self.around.time_ms.unwrap_or(self.draft.now());
                Some(Reply::array(
                    [now / 1000, now % 1000 * 1000].map(|part| Reply::bulk(part.to_string())),
                ))
            }
            InScript::Selects => self
                .draft
                .try_select_db(Db(int_as(call.arg(1))?))
                .then(Reply::ok),
            InScript::Runs | InScript::RefusesBlock => None,
        }
    }
}

impl ScriptHost for DraftHost<'_, '_, '_> {
    fn call(&mut self, args: &[Bytes]) -> Called {
        let spec = match verify(args, self.read_only) {
            Ok(spec) => spec,
            Err(refused) => return Called::Answered(refused),
        };
        let call = Call { spec, args };
        if let Some(caller) = self.around.caller
            && let Err(refused) = caller.may(&call, self.draft.db())
        {
            return Called::Answered(refused);
        }
        if let Err(refused) = call.keys().try_for_each(check_key_length) {
            return Called::Answered(refused.into_reply());
        }
        if let Some(data_limit) = self.around.data_limit
            && spec.flags.has(Flags::DENYOOM)
            && let Some(refusal) = data_limit(self.draft.db())
        {
            return Called::Answered(Reply::error(refusal));
        }
        self.around
            .data_limit
            .take_if(|_| spec.flags.has(Flags::WRITE));
        let answer = match spec.in_step() {
            Handler::Read(read) if self.covers(&call) => {
                self.draft.with_read_view(|view| read(&call, view))
            }
            Handler::Write(write) if self.covers(&call) => {
                self.draft.editor().set_savepoint();
                write(&call, self.draft)
            }
            _ => match self.plain(&call) {
                Some(reply) => return self.answered(&call, reply),
                None => match self.around.questions {
                    Some(questions) => {
                        self.draft.editor().set_savepoint();
                        questions.answer(&call, self.draft)
                    }
                    None => return self.ended(End::Elsewhere),
                },
            },
        };
        // The node has confirmed that the step's quorum is as high as the prefix demands.
        if answer.is_ok()
            && let Some(Prefixed { quorum, inner }) = Prefixed::of(&call)
        {
            return match self.call(inner.args) {
                Called::Answered(reply) => {
                    Called::Answered(Prefixed::reply_within_step(quorum, reply))
                }
                ended => ended,
            };
        }
        let reply = match answer {
            Ok(reply) => {
                (self.around.note)(&call, self.draft);
                // A question to the node is recorded like a client's command.
                if audit::is_recorded(spec) && matches!(spec.in_step(), Handler::Write(_)) {
                    self.add_event(&call);
                }
                match read_whole(reply) {
                    Ok(reply) => reply,
                    Err(why) => return self.ended(End::Unread(why)),
                }
            }
            Err(CommandError::Fault(fault)) => return self.ended(End::Fault(fault)),
            Err(CommandError::Hindered(Obstacle::OtherRegion, _)) => {
                return self.ended(End::Elsewhere);
            }
            Err(refused) => {
                if let Handler::Write(_) = spec.in_step() {
                    self.draft.editor().roll_back();
                }
                refused.into_reply()
            }
        };
        self.answered(&call, reply)
    }

    fn note_outgrown(&mut self) {
        self.end.get_or_insert(End::Outgrown);
    }

    fn take_log(&mut self, log: ScriptLog) {
        self.around.log.append(log);
    }

    fn may_call(&mut self, args: &[Bytes]) -> Option<bool> {
        let session = self.around.caller.map(|caller| caller.session);
        may_call(session, args, self.draft.db())
    }
}
