//! Keeps a script within its time and memory.
//!
//! While a memory limit is set, mlua wraps each of its operations in a `pcall`, which costs more than most of them. So the limit
//! is set while Lua code runs, and lifted for work in Rust that is certain to fit.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use mlua::{HookTriggers, Lua, VmState};
use scoped_tls_hkt::scoped_thread_local;

use super::Overseer;
use redynamo_base::memory::{Growth, HEADROOM};

/// The memory limit of an interpreter, in bytes. Beyond it, the script fails with "not enough memory".
pub(super) const MEMORY: usize = if cfg!(test) { 32 } else { 512 } * 1024 * 1024;
/// An interpreter may always grow by this many bytes, so that small scripts run even when no memory is free.
const LEAST_MORE: usize = 4 * 1024 * 1024;
/// Between the periodic checks, the memory limit is computed anew once the interpreter has grown by this many bytes.
const DRIFT: usize = LEAST_MORE / 16;
/// The number of Lua instructions between checks whether to stop the script: a fraction of a millisecond.
const PACE: u32 = 10_000;

/// The error that every instruction raises once a script is being aborted.
const ENDED: &str = "Script must end";

scoped_thread_local!(static OVERSEER: for<'a> &'a dyn Overseer);

/// Has `overseer` decide when the Lua code that `work` runs must stop.
pub(super) fn overseen<T>(overseer: &dyn Overseer, work: impl FnOnce() -> T) -> T {
    OVERSEER.set(overseer, work)
}

/// Why a script is aborted.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    Outgrown,
    ByHost,
    ByOverseer(&'static str),
}

/// The state that the instruction hook uses to decide whether to abort the running script.
#[derive(Default)]
pub(super) struct Watch {
    /// Set once the script is being aborted. The script cannot catch the abort.
    ended: Cell<Option<Ending>>,
    /// Tracks the memory used by the interpreter and by the script's uncommitted writes.
    growth: RefCell<Option<Growth>>,
    /// The interpreter's size when its memory limit was computed.
    used_at_limit: Cell<usize>,
}

impl Watch {
    /// Makes the interpreter ready for a script that is not aborted.
    pub(super) fn reset(self: &Rc<Self>, lua: &Lua) -> mlua::Result<()> {
        self.check_every(lua, PACE)?;
        self.ended.set(None);
        Ok(())
    }

    /// Counts all that this thread allocates during `work` as the script's.
    pub(super) fn measuring<T>(&self, work: impl FnOnce() -> T) -> T {
        *self.growth.borrow_mut() = HEADROOM.is_limited().then(|| HEADROOM.growth());
        let result = work();
        self.growth.take();
        result
    }

    pub(super) fn ending(&self) -> Option<Ending> {
        self.ended.get()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.get().is_some()
    }

    pub(super) fn has_outgrown(&self) -> bool {
        let mut growth = self.growth.borrow_mut();
        growth.as_mut().is_some_and(|it| it.measure().is_err())
    }

    /// Returns the error that aborts the script, and makes every further instruction fail. Otherwise a `pcall` in a loop could
    /// catch the abort for ever.
    pub(super) fn abort(self: &Rc<Self>, lua: &Lua, why: Ending) -> mlua::Error {
        self.ended.set(self.ended.get().or(Some(why)));
        let armed = self.check_every(lua, 1);
        armed.err().unwrap_or_else(|| mlua::Error::runtime(ENDED))
    }

    /// Sets Lua's memory limit from what is free now. A hard limit is needed: one instruction can allocate any amount.
    pub(super) fn limit_memory(&self, lua: &Lua) -> mlua::Result<()> {
        let (used, more) = (lua.used_memory(), (HEADROOM.free() / 2).max(LEAST_MORE));
        self.used_at_limit.set(used);
        lua.set_memory_limit(MEMORY.min(used.saturating_add(more)))
            .map(drop)
    }

    /// Like [`Self::limit_memory`], unless the interpreter has hardly grown since.
    pub(super) fn follow_growth(&self, lua: &Lua) -> mlua::Result<()> {
        if lua.used_memory() > self.used_at_limit.get() + DRIFT {
            self.limit_memory(lua)?;
        }
        Ok(())
    }

    /// Installs the hook to run every `instructions` instructions. Coroutines inherit it.
    fn check_every(self: &Rc<Self>, lua: &Lua, instructions: u32) -> mlua::Result<()> {
        let watch = self.clone();
        lua.set_global_hook(
            HookTriggers::new().every_nth_instruction(instructions),
            move |lua, _| match watch.reason_to_end() {
                Some(why) => Err(watch.abort(lua, why)),
                None => watch.limit_memory(lua).map(|()| VmState::Continue),
            },
        )
    }

    fn reason_to_end(&self) -> Option<Ending> {
        let is_overseen = || OVERSEER.is_set().then_some(());
        let verdict = || is_overseen().and_then(|()| OVERSEER.with(|it| it.must_end()));
        self.ending()
            .or_else(|| self.has_outgrown().then_some(Ending::Outgrown))
            .or_else(|| verdict().map(Ending::ByOverseer))
    }
}

/// Lifts the memory limit until it is set again. No code of a script may run meanwhile.
pub(super) fn lift_memory_limit(lua: &Lua) -> mlua::Result<()> {
    lua.set_memory_limit(0).map(drop)
}

/// Runs `work`, which adds at most `bytes` to the interpreter and runs no Lua code. The limit is lifted meanwhile if they fit.
pub(super) fn adding_at_most<T, E: From<mlua::Error>>(
    lua: &Lua,
    bytes: usize,
    work: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    let limit = lua.set_memory_limit(0)?;
    if bytes >= limit.saturating_sub(lua.used_memory()) {
        lua.set_memory_limit(limit)?;
    }
    let result = work();
    lua.set_memory_limit(limit)?;
    result
}
