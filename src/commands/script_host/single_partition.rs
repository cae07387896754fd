//! Scripts over a draft.
//!
//! The regions of the draft are held while the script runs. So it sees its own writes, nobody sees half of it, and what it did
//! is committed as one. An error in the middle leaves what was written before, as in Redis.
//!
//! A script may use any key that the draft covers, declared or not. Another key, or a command that does not run over rows,
//! aborts it without effect, and the server runs it again command by command.

use std::sync::Arc;

use bytes::Bytes;

use crate::base::id::Db;
use crate::base::limits::MAX_KEY_BYTES;
use crate::base::num::parse_i64;
use crate::commands::core::errors::DATA_FULL;
use crate::commands::core::handling::InScript;
use crate::commands::core::outcome::Obstacle;
use crate::commands::core::spec::{Flags, Handler};
use crate::commands::node::pubsub::News;
use crate::commands::{Answer, Call, CommandError};
use crate::lua::{self, Called, Overseer, Program, ScriptHost};
use crate::model::{Draft, Fault};
use crate::resp::{Arguments, Reply};

use super::verify::{Caller, may_call, verify};

/// The rights and callbacks of a running script.
pub struct Around<'a> {
    /// Whose rights it has; none for all rights.
    pub caller: Option<Caller<'a>>,
    /// Whether its first write is refused if it adds data.
    pub is_full: bool,
    /// Decides when the script must stop.
    pub overseer: Arc<dyn Overseer>,
    /// Called after each command, also after one that failed or used no rows.
    pub ran: &'a mut dyn FnMut(&Call, &Draft),
    /// Called after each command that succeeded over rows, while the draft can still tell that command's changes apart.
    pub note: &'a mut dyn FnMut(&Call, &Draft),
    /// Told of each message that it publishes; answers how many hear it.
    pub publish: &'a mut dyn FnMut(News) -> usize,
}

/// Why a script could not go on here.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    /// It needs what the draft does not reach.
    Elsewhere,
    /// It needs more memory than is free.
    Outgrown,
    /// A long reply could not be read to its end, with this error.
    Unread(Bytes),
    /// Rows could not be read or changed.
    Fault(Fault),
}

/// What is run.
#[derive(Clone, Copy)]
pub struct What<'a> {
    /// The script, or the library of a function.
    pub program: &'a Program,
    /// The function's name, if it is one.
    pub function: Option<&'a Bytes>,
    /// Its keys.
    pub keys: &'a [Bytes],
    /// Its other arguments.
    pub args: &'a [Bytes],
    /// It may not write.
    pub read_only: bool,
}

/// Runs a script over a draft.
///
/// # Errors
/// [`Obstacle::OtherRegion`], faults, and that it was ended: then nothing of the draft may be kept.
pub fn run(what: &What, draft: &mut Draft, around: Around) -> Answer {
    // A script's `SELECT` ends with the script.
    draft.in_database(draft.db(), |draft| run_selecting(what, draft, around))
}

fn run_selecting(what: &What, draft: &mut Draft, around: Around) -> Answer {
    let (
        overseer,
        What {
            program,
            function,
            keys,
            args,
            read_only,
        },
    ) = (around.overseer.clone(), *what);
    let mut host = SinglePartitionRun {
        draft,
        around,
        read_only,
        end: None,
    };
    let reply = lua::run(
        &lua::ScriptInput {
            program,
            function,
            keys,
            args,
            overseer: overseer.clone(),
        },
        &mut host,
    );
    match host.end {
        // A script that was told to stop may have finished first, or with another reply.
        None => match overseer.must_end() {
            Some(why) => Err(format!("ERR {why}").into()),
            None => Ok(reply),
        },
        Some(End::Elsewhere) => Err(Obstacle::OtherRegion.into()),
        Some(End::Outgrown) => Err(lua::OUTGROWN.into()),
        Some(End::Unread(why)) => Err(String::from_utf8_lossy(&why).into_owned().into()),
        Some(End::Fault(fault)) => Err(CommandError::Fault(fault)),
    }
}

/// Reads the long parts of a reply, which may fail for want of memory or on damage.
fn read_whole(reply: Reply) -> Result<Reply, Bytes> {
    match reply {
        Reply::Long(long) => match long.whole() {
            Reply::Error(why) => Err(why),
            whole => Ok(whole),
        },
        Reply::Named(pairs) => {
            let whole = |(name, value)| read_whole(value).map(|value| (name, value));
            pairs
                .into_iter()
                .map(whole)
                .collect::<Result<_, _>>()
                .map(Reply::Named)
        }
        reply => Ok(reply),
    }
}

struct SinglePartitionRun<'a, 'd, 'h> {
    draft: &'a mut Draft<'h>,
    around: Around<'d>,
    read_only: bool,
    end: Option<End>,
}

impl SinglePartitionRun<'_, '_, '_> {
    fn ended(&mut self, why: End) -> Called {
        self.end = Some(why);
        Called::Ended
    }

    fn covers(&self, call: &Call) -> bool {
        let covers = |key: &Bytes| key.len() <= MAX_KEY_BYTES && self.draft.scope().covers(key);
        let names_its_keys = || !call.reads_undeclared_keys() && call.keys().next().is_some();
        (self.draft.scope().covers_all() || names_its_keys()) && call.keys().all(covers)
    }

    /// What needs no rows, and no more of the node than is known here.
    fn plain(&mut self, call: &Call) -> Option<Reply> {
        match call.spec.in_script {
            InScript::Publishes | InScript::PublishesToShard => {
                let news = News {
                    shard: matches!(call.spec.in_script, InScript::PublishesToShard),
                    channel: call.arg(1).clone(),
                    message: call.arg(2).clone(),
                };
                Some(Reply::Int((self.around.publish)(news) as i64))
            }
            InScript::DoesNotWait(reply) => Some(reply()),
            InScript::Echoes if call.args.len() == 1 => Some(Reply::status("PONG")),
            InScript::Echoes => Some(Reply::Bulk(call.arg(1).clone())),
            // Time stands still while a script runs.
            InScript::Time => {
                let now = self.draft.now();
                Some(Reply::array(
                    [now / 1000, now % 1000 * 1000].map(|part| Reply::bulk(part.to_string())),
                ))
            }
            InScript::Selects => {
                let chosen = parse_i64(call.arg(1)).and_then(|db| u8::try_from(db).ok());
                self.draft.select(Db(chosen?)).then(Reply::ok)
            }
            InScript::Runs | InScript::RefusesBlock => None,
        }
    }
}

impl ScriptHost for SinglePartitionRun<'_, '_, '_> {
    fn call(&mut self, args: Arguments) -> Called {
        let spec = match verify(&args, self.read_only) {
            Ok(spec) => spec,
            Err(refused) => return Called::Answered(refused),
        };
        let call = Call { spec, args: &args };
        if let Some(Err(refused)) = self
            .around
            .caller
            .map(|caller| caller.may(&call, self.draft.db()))
        {
            return Called::Answered(refused);
        }
        if self.around.is_full && spec.flags.has(Flags::DENYOOM) {
            return Called::Answered(Reply::error(DATA_FULL));
        }
        // A script that has begun to write is not stopped halfway.
        self.around.is_full &= !spec.flags.has(Flags::WRITE);
        let answer = match spec.in_step() {
            Handler::Read(read) if self.covers(&call) => self.draft.read(|view| read(&call, view)),
            Handler::Write(write) if self.covers(&call) => {
                self.draft.editor().save();
                write(&call, self.draft)
            }
            _ => match self.plain(&call) {
                Some(reply) => {
                    (self.around.ran)(&call, self.draft);
                    return Called::Answered(reply);
                }
                None => return self.ended(End::Elsewhere),
            },
        };
        let reply = match answer {
            Ok(reply) => {
                (self.around.note)(&call, self.draft);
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
                    self.draft.editor().go_back();
                }
                refused.into_reply()
            }
        };
        (self.around.ran)(&call, self.draft);
        Called::Answered(reply)
    }

    fn note_outgrown(&mut self) {
        self.end.get_or_insert(End::Outgrown);
    }

    fn may_call(&mut self, args: &Arguments) -> Option<bool> {
        may_call(
            self.around.caller.map(|caller| caller.session),
            args,
            self.draft.db(),
        )
    }
}
