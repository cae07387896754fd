//! `redis.call`: one function for the life of an interpreter, which passes commands to the host of the script that runs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use mlua::{Lua, MultiValue, Table, Value};
use scoped_tls_hkt::scoped_thread_local;

use super::limits::{Ending, Watch, adding_at_most};
use super::texts::Texts;
use super::values::{argument, from_reply, most_taken, number, to_reply};
use super::{Called, Raised, ScriptHost};
use redynamo_resp::{Protocol, Reply};

/// The list of a command's arguments is reused up to this length.
const KEPT_ARGUMENTS: usize = 256;

// A host borrows a draft, so a lasting function cannot own it.
scoped_thread_local!(static mut HOST: for<'a> &'a mut (dyn ScriptHost + 'a));

/// Has `host` run the commands of the Lua code that `work` runs.
pub(super) fn hosted<T>(host: &mut dyn ScriptHost, work: impl FnOnce() -> T) -> T {
    HOST.set(host, work)
}

pub(super) struct Bridge {
    /// The RESP version in which the script receives command replies.
    pub(super) protocol: Cell<Protocol>,
    /// As the first argument, it asks whether the user may run the command. Only `prelude.lua` can pass it.
    pub(super) asks: Table,
    /// Likewise, it says that the real arguments follow as a count and a table.
    pub(super) many: Table,
    watch: Rc<Watch>,
    texts: RefCell<Texts>,
    /// Empty between commands.
    args: Cell<Vec<Bytes>>,
}

impl Bridge {
    pub(super) fn new(lua: &Lua, watch: &Rc<Watch>) -> mlua::Result<Bridge> {
        Ok(Bridge {
            protocol: Cell::default(),
            asks: lua.create_table()?,
            many: lua.create_table()?,
            watch: watch.clone(),
            texts: RefCell::new(Texts::new()),
            args: Cell::default(),
        })
    }

    /// Converts a script's result to its reply.
    pub(super) fn reply(&self, result: &Value) -> mlua::Result<Reply> {
        to_reply(result, self.protocol.get(), &mut self.texts.borrow_mut())
    }

    /// Implements `redis.call`.
    pub(super) fn call(&self, lua: &Lua, given: MultiValue) -> mlua::Result<Value> {
        if self.watch.has_outgrown() {
            return Err(self.watch.abort(lua, Ending::Outgrown));
        }
        if !HOST.is_set() {
            return Err(refusal("ERR redis.call can only be called by a script"));
        }
        let mut args = self.args.take();
        let answer = match self.read_arguments(given, &mut args) {
            Ok(false) => self.run_command(lua, &args),
            Ok(true) => HOST
                .with(|host| host.may_call(&args))
                .map(Value::Boolean)
                .ok_or_else(|| refusal("ERR Invalid command passed to redis.acl_check_cmd()")),
            Err(why) => Err(refusal(why)),
        };
        args.clear();
        args.shrink_to(KEPT_ARGUMENTS);
        self.args.set(args);
        answer
    }

    /// Appends the command to `args`. Returns whether the script only [asks](Self::asks) about it.
    fn read_arguments(
        &self,
        mut given: MultiValue,
        args: &mut Vec<Bytes>,
    ) -> Result<bool, &'static str> {
        let is =
            |value: &Value, known: &Table| matches!(value, Value::Table(table) if table == known);
        let mut texts = self.texts.borrow_mut();
        let add = |value| argument(value, &mut texts).map(|arg| args.push(arg));
        let (asks, added) = match given.make_contiguous() {
            [marker, count, Value::Table(list)] if is(marker, &self.many) => {
                // Convert the arguments one at a time, because the Lua stack may not hold references to all of them.
                let listed = |at: usize| list.raw_get(at).unwrap_or(Value::Nil);
                let asks = is(&listed(1), &self.asks);
                let places = 1 + usize::from(asks)..=number(count).unwrap_or(0.0) as usize;
                (asks, places.map(listed).try_for_each(add))
            }
            _ => {
                let asks = given.front().is_some_and(|first| is(first, &self.asks));
                let mut values = given.into_iter().skip(usize::from(asks));
                (asks, values.try_for_each(add))
            }
        };
        added.ok_or("ERR Lua redis lib command arguments must be strings or integers")?;
        if args.is_empty() {
            return Err("ERR Please specify at least one argument for this redis lib call");
        }
        Ok(asks)
    }

    fn run_command(&self, lua: &Lua, args: &[Bytes]) -> mlua::Result<Value> {
        let protocol = self.protocol.get();
        let reply = match HOST.with(|host| host.call(args)) {
            // Pick the reply for the script's protocol first, because it may be an error that must be raised.
            Called::Answered(Reply::ByProtocol(both)) => {
                let [resp2, resp3] = *both;
                match protocol {
                    Protocol::Resp2 => resp2,
                    Protocol::Resp3 => resp3,
                }
            }
            Called::Answered(reply) => reply,
            Called::Ended => return Err(self.watch.abort(lua, Ending::ByHost)),
        };
        self.watch.follow_growth(lua)?;
        let convert = || from_reply(lua, &reply, protocol);
        match &reply {
            Reply::Error(text) => Err(mlua::Error::external(Raised::Command(text.clone()))),
            Reply::Int(_) | Reply::Nil => convert(),
            _ => {
                let value = adding_at_most(lua, most_taken(&reply), convert);
                self.watch.follow_growth(lua).and(value)
            }
        }
    }
}

fn refusal(text: &'static str) -> mlua::Error {
    mlua::Error::external(Raised::Command(text.into()))
}
