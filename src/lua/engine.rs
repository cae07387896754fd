//! The per-thread Lua interpreter. It is created on first use, and reused together with its cache of compiled scripts.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use mlua::{
    FromLuaMulti, Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, MultiValue, StdLib, Table,
    Value, VmState,
};
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use super::functions::read_functions;
use super::json::Json;
use super::random::Random;
use super::values::{arguments, from_reply, most_taken, number, strings, to_reply};
use super::{
    Called, OUTGROWN, Overseer, Program, Raised, ScriptHost, ScriptInput, bits, msgpack, structs,
};
use redynamo_base::memory::{Growth, HEADROOM};
use redynamo_base::sha1::sha1_hex;
use redynamo_base::version;
use redynamo_resp::{Protocol, Reply};

/// The memory limit of an interpreter, in bytes. Beyond it, the script fails with "not enough memory".
const MEMORY: usize = if cfg!(test) { 32 } else { 512 } * 1024 * 1024;
/// An interpreter may always grow by this many bytes, so that small scripts run even when no memory is free.
const LEAST_MORE: usize = 4 * 1024 * 1024;
/// The capacity of the compiled-script cache, in bytes of source text.
const COMPILED: u64 = 8 * 1024 * 1024;
/// The number of Lua instructions between checks whether to stop the script: a fraction of a millisecond.
const PACE: u32 = 10_000;

/// A script whose source contains `unpack` may pass thousands of arguments to `redis.call`, so it gets a variant of that function
/// that accepts so many.
const SPREADS: &[u8] = b"unpack";

/// An interpreter that holds more bytes than this after a script is discarded, so that the next script has nearly the full limit.
const KEPT: usize = MEMORY / 8;

/// The error that every instruction raises once a script is being aborted.
const ENDED: &str = "Script must end";

thread_local! {
    /// This thread's idle Lua interpreter. `None` while a script runs, so that a nested run creates its own.
    static ENGINE: RefCell<Option<Engine>> = const { RefCell::new(None) };
}

/// Runs a script to completion, and returns the reply for the client.
pub fn run(run: &ScriptInput, host: &mut dyn ScriptHost) -> Reply {
    with_engine(|engine| engine.run(run, host))
}

/// Compiles a script.
///
/// # Errors
/// Returns the compile error with Redis' wording.
pub fn check(program: &Program) -> Result<(), String> {
    let mut failed = Ok(());
    with_engine(|engine| {
        failed = engine.made(program, false).map(drop);
        Reply::Nil
    });
    failed
}

/// Loads a library, and returns the functions that it registers, sorted by name.
///
/// # Errors
/// Returns Redis' error message if the library is invalid or `overseer` reports a timeout.
pub fn load(
    program: &Program,
    overseer: Arc<dyn Overseer>,
) -> Result<Vec<super::functions::Function>, String> {
    let mut functions = Ok(Vec::new());
    with_engine(|engine| {
        *engine.watch.overseer.borrow_mut() = Some(overseer);
        let made = engine.made(program, true);
        *engine.watch.overseer.borrow_mut() = None;
        functions = made.and_then(|made| match made {
            Made::Library(registered) => {
                read_functions(&registered).map_err(|error| format!("ERR {error}"))
            }
            Made::Script(_) => Ok(Vec::new()),
        });
        Reply::Nil
    });
    let found = Some(functions?).filter(|found| !found.is_empty());
    found.ok_or_else(|| "ERR No functions registered".into())
}

fn with_engine(work: impl FnOnce(&mut Engine) -> Reply) -> Reply {
    let taken = ENGINE.with(RefCell::take);
    let mut engine = match taken.map_or_else(Engine::new, Ok) {
        Ok(engine) => engine,
        Err(error) => return failed(&error),
    };
    let reply = work(&mut engine);
    if engine.is_clean() {
        ENGINE.with(|slot| *slot.borrow_mut() = Some(engine));
    }
    reply
}

/// Converts an internal interpreter error to an error reply.
fn failed(error: &mlua::Error) -> Reply {
    let text = error.to_string();
    let line = text.lines().next().unwrap_or_default();
    Reply::error(format!("ERR Error running script: {line}"))
}

/// Why a script is aborted.
#[derive(Clone, Copy)]
enum Ending {
    Outgrown,
    ByHost,
    ByOverseer(&'static str),
}

/// The state that the instruction hook uses to decide whether to abort the running script.
#[derive(Default)]
struct Watch {
    overseer: RefCell<Option<Arc<dyn Overseer>>>,
    /// Set once the script is being aborted. The script cannot catch the abort.
    ended: Cell<Option<Ending>>,
    /// Tracks the memory used by the interpreter and by the script's uncommitted writes.
    growth: RefCell<Option<Growth>>,
}

impl Watch {
    fn has_outgrown(&self) -> bool {
        let mut growth = self.growth.borrow_mut();
        let is_refused = growth.as_mut().is_some_and(|it| it.measure().is_err());
        if is_refused {
            self.ended.set(Some(Ending::Outgrown));
        }
        is_refused
    }

    fn must_end(&self) -> bool {
        if self.ended.get().is_none() && !self.has_outgrown() {
            let overseer = self.overseer.borrow();
            let why = overseer.as_ref().and_then(|it| it.must_end());
            self.ended.set(why.map(Ending::ByOverseer));
        }
        self.has_ended()
    }

    fn has_ended(&self) -> bool {
        self.ended.get().is_some()
    }
}

struct Engine {
    lua: Lua,
    launch: Function,
    load_library: Function,
    compiled: Cache<Bytes, Compiled, BySize>,
    watch: Rc<Watch>,
    json: Json,
    /// The RESP version in which the script receives command replies.
    protocol: Rc<Cell<Protocol>>,
    native: Table,
    /// A sentinel first argument of `redis.call`. It signals that the real arguments follow as a count and a table.
    many: Table,
}

/// A compiled script, with the size of its text.
struct Compiled {
    made: Made,
    size: usize,
}

/// A compiled script or a loaded library.
#[derive(Clone)]
enum Made {
    Script(Function),
    /// The functions that a library has registered.
    Library(Table),
}

#[derive(Clone)]
struct BySize;

impl Weighter<Bytes, Compiled> for BySize {
    fn weight(&self, _: &Bytes, compiled: &Compiled) -> u64 {
        compiled.size as u64 + 1024
    }
}

impl Engine {
    fn new() -> mlua::Result<Engine> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let json = Json::default();
        let watch = Rc::<Watch>::default();
        let protocol = Rc::<Cell<Protocol>>::default();
        let native = native(&lua, &json, &watch, &protocol)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (launch, load_library): (Function, Function) = prelude.call(&native)?;
        check_every(&lua, &watch, PACE)?;
        lua.set_memory_limit(MEMORY)?;
        Ok(Engine {
            lua,
            launch,
            load_library,
            compiled: Cache::with_weighter(500, COMPILED, BySize),
            watch,
            json,
            protocol,
            many: native.raw_get("many")?,
            native,
        })
    }

    /// Compiles a script or loads a library, unless it is cached.
    fn made(&mut self, program: &Program, is_library: bool) -> Result<Made, String> {
        if let Some(known) = self.compiled.get(&program.sha) {
            return Ok(known.made.clone());
        }
        // Reset the memory limit, which may be left over from the previous script.
        let limited = self.lua.set_memory_limit(most_memory(&self.lua));
        limited.map_err(|error| format!("ERR {error}"))?;
        let code = program.text.get(program.code..).unwrap_or_default();
        let made = if is_library {
            Made::Library(self.loaded(code)?)
        } else {
            Made::Script(
                compile(&self.lua, code, "@user_script")
                    .map_err(|why| format!("ERR Error compiling script (new function): {why}"))?,
            )
        };
        let compiled = Compiled {
            made: made.clone(),
            size: program.text.len(),
        };
        self.compiled.insert(program.sha.clone(), compiled);
        Ok(made)
    }

    fn loaded(&self, code: &[u8]) -> Result<Table, String> {
        let body = compile(&self.lua, code, "@user_function")
            .map_err(|why| format!("ERR Error compiling function: {why}"))?;
        let loaded: mlua::Result<(Option<Table>, Option<String>)> = self.load_library.call(body);
        let why = match loaded {
            _ if self.watch.has_ended() => "ERR FUNCTION LOAD timeout".into(),
            Ok((Some(registered), _)) => return Ok(registered),
            Ok((None, why)) => why.unwrap_or_default(),
            Err(error) => error.to_string(),
        };
        Err(format!("ERR Error registering functions: {why}"))
    }

    /// Returns the Lua function to call: the script body, or the named library function.
    fn called(&mut self, run: &ScriptInput) -> Result<Function, String> {
        let made = self.made(run.program, run.function.is_some())?;
        match (made, run.function) {
            (Made::Script(body), None) => Ok(body),
            (Made::Library(registered), Some(name)) => {
                let name = self.lua.create_string(name);
                let found = name.and_then(|name| registered.raw_get(name));
                found.map_err(|_| "ERR Function not found".to_owned())
            }
            _ => Err("ERR Function not found".into()),
        }
    }

    fn run(&mut self, run: &ScriptInput, host: &mut dyn ScriptHost) -> Reply {
        *self.watch.overseer.borrow_mut() = Some(run.overseer.clone());
        let body = match self.called(run) {
            Ok(body) => body,
            Err(why) => return Reply::error(why),
        };
        self.json.reset();
        self.protocol.set(Protocol::Resp2);
        *self.watch.growth.borrow_mut() = HEADROOM.is_limited().then(|| HEADROOM.growth());
        let answer = self
            .launch(&body, run, host)
            .unwrap_or_else(|error| failed(&error));
        *self.watch.overseer.borrow_mut() = None;
        self.watch.growth.take();
        match self.watch.ended.get() {
            None => answer,
            Some(Ending::Outgrown) => {
                host.note_outgrown();
                Reply::error(OUTGROWN)
            }
            // The host aborted the script inside `redis.call`. No internal code was interrupted, so the interpreter can be
            // reused.
            Some(Ending::ByHost) => {
                if check_every(&self.lua, &self.watch, PACE).is_ok() {
                    self.watch.ended.set(None);
                }
                answer
            }
            Some(Ending::ByOverseer(why)) => {
                Reply::error(format!("ERR {why} script: {}", name(run)))
            }
        }
    }

    fn launch(
        &self,
        body: &Function,
        run: &ScriptInput,
        host: &mut dyn ScriptHost,
    ) -> mlua::Result<Reply> {
        let (lua, watch) = (&self.lua, &self.watch);
        // Lift the memory limit while building KEYS and ARGV: under a limit, mlua wraps each allocation in a slow `pcall`.
        lua.set_memory_limit(0)?;
        let (keys, args) = (strings(lua, run.keys)?, strings(lua, run.args)?);
        let (done, value): (bool, Value) = lua.scope(|scope| {
            let call = scope.create_function_mut(|lua, args: MultiValue| {
                let answer = if watch.has_outgrown() {
                    None
                } else {
                    self.call(lua, host, args)?
                };
                if answer.is_none() {
                    watch.ended.set(watch.ended.get().or(Some(Ending::ByHost)));
                    arm(lua, watch)?;
                }
                answer.ok_or_else(|| mlua::Error::runtime(ENDED))
            })?;
            lua.set_memory_limit(most_memory(lua))?;
            let may_give_many = memchr::memmem::find(&run.program.text, SPREADS).is_some();
            let is_function = run.function.is_some();
            self.launch
                .call((body, call, keys, args, is_function, may_give_many))
        })?;
        if done {
            to_reply(&value, self.protocol.get())
        } else {
            Ok(Reply::Error(error_text(&value, run)))
        }
    }

    /// Implements `redis.call`. Returns `None` if the script must be aborted.
    fn call(
        &self,
        lua: &Lua,
        host: &mut dyn ScriptHost,
        mut args: MultiValue,
    ) -> mlua::Result<Option<Value>> {
        let refused = |text: &'static str| Err(mlua::Error::external(Raised::Command(text.into())));
        // Detect the sentinel arguments that only `prelude.lua` can pass: `native` requests an ACL check, and `many` means that
        // the arguments come in a table.
        let is =
            |value: &Value, known: &Table| matches!(value, Value::Table(table) if table == known);
        let (asks, args) = match args.make_contiguous() {
            [marker, count, Value::Table(list)] if is(marker, &self.many) => {
                // Convert the arguments one at a time, because the Lua stack may not hold references to all of them.
                let given = |at: usize| list.raw_get(at).unwrap_or(Value::Nil);
                let asks = is(&given(1), &self.native);
                let count = number(count).unwrap_or(0.0) as usize;
                (asks, arguments((1 + usize::from(asks)..=count).map(given)))
            }
            _ => {
                let asks = args.front().is_some_and(|first| is(first, &self.native));
                if asks {
                    args.pop_front();
                }
                if args.is_empty() {
                    return refused(
                        "ERR Please specify at least one argument for this redis lib call",
                    );
                }
                (asks, arguments(args))
            }
        };
        let Some(args) = args else {
            return refused("ERR Lua redis lib command arguments must be strings or integers");
        };
        if asks {
            return match host.may_call(&args) {
                Some(may) => Ok(Some(Value::Boolean(may))),
                None => refused("ERR Invalid command passed to redis.acl_check_cmd()"),
            };
        }
        let reply = match host.call(args) {
            // Pick the reply for the script's protocol first, because it may be an error that must be raised.
            Called::Answered(Reply::ByProtocol(both)) => {
                let [resp2, resp3] = *both;
                match self.protocol.get() {
                    Protocol::Resp2 => resp2,
                    Protocol::Resp3 => resp3,
                }
            }
            Called::Answered(reply) => reply,
            Called::Ended => return Ok(None),
        };
        if let Reply::Error(text) = reply {
            return Err(mlua::Error::external(Raised::Command(text)));
        }
        // Lift Lua's memory limit while converting a reply that is certain to fit. This is faster, because under a limit
        // mlua wraps each allocation in a `pcall`.
        let most = most_memory(lua);
        let fits = most_taken(&reply) < most.saturating_sub(lua.used_memory());
        lua.set_memory_limit(if fits { 0 } else { most })?;
        let value = from_reply(lua, &reply, self.protocol.get());
        lua.set_memory_limit(most_memory(lua))?;
        value.map(Some)
    }

    /// Returns whether the interpreter can be reused for the next script.
    fn is_clean(&self) -> bool {
        !self.watch.has_ended() && self.lua.used_memory() < KEPT.min(HEADROOM.limit() / 64)
    }
}

/// Returns Lua's memory limit until the next periodic check. A hard limit is needed: one instruction can allocate any amount.
fn most_memory(lua: &Lua) -> usize {
    let more = (HEADROOM.free() / 2).max(LEAST_MORE);
    MEMORY.min(lua.used_memory().saturating_add(more))
}

/// The instruction hook, which either continues or aborts the script.
fn check_limits(lua: &Lua, watch: &Rc<Watch>) -> mlua::Result<VmState> {
    if !watch.must_end() {
        lua.set_memory_limit(most_memory(lua))?;
        return Ok(VmState::Continue);
    }
    arm(lua, watch)?;
    Err(mlua::Error::runtime(ENDED))
}

/// Installs the hook to run every `instructions` instructions. Coroutines inherit it.
fn check_every(lua: &Lua, watch: &Rc<Watch>, instructions: u32) -> mlua::Result<()> {
    let watched = watch.clone();
    lua.set_global_hook(
        HookTriggers::new().every_nth_instruction(instructions),
        move |lua, _| check_limits(lua, &watched),
    )
}

/// Makes every further instruction fail. Otherwise a `pcall` in a loop could catch the abort for ever.
fn arm(lua: &Lua, watch: &Rc<Watch>) -> mlua::Result<()> {
    check_every(lua, watch, 1)
}

/// Formats the error reply of a failed script, with its message and source location.
fn error_text(value: &Value, run: &ScriptInput) -> Bytes {
    let text = |table: &Table, name: &str| match table.raw_get(name) {
        Ok(Value::String(text)) => text.as_bytes().to_vec(),
        Ok(Value::Integer(whole)) => whole.to_string().into_bytes(),
        _ => Vec::new(),
    };
    let Value::Table(table) = value else {
        // The error is not a table if Lua had no memory left to record its source location.
        let said = match value {
            Value::String(text) => text.to_string_lossy(),
            _ => "execution failure".to_owned(),
        };
        return format!("ERR Error running script {}, {said}", name(run)).into();
    };
    let mut said = text(table, "err");
    let source = text(table, "source");
    let line = text(table, "line");
    if !source.is_empty() && !line.is_empty() {
        said.extend(format!(" script: {}, on ", name(run)).bytes());
        said.extend([source, b":".to_vec(), line, b".".to_vec()].concat());
    }
    said.into()
}

/// Returns the function's name, or the script's SHA-1.
fn name<'r>(run: &'r ScriptInput) -> std::borrow::Cow<'r, str> {
    String::from_utf8_lossy(run.function.unwrap_or(&run.program.sha))
}

/// Compiles source text, and rejects bytecode. The garbage collector is paused because it could free the chunk name during
/// parsing (CVE-2025-49844, a bug in Lua itself).
fn compile(lua: &Lua, code: &[u8], name: &str) -> Result<Function, String> {
    lua.gc_stop();
    let made = lua
        .load(code)
        .set_name(name)
        .set_mode(mlua::chunk::ChunkMode::Text)
        .into_function();
    lua.gc_restart();
    made.map_err(|error| match error {
        mlua::Error::SyntaxError { message, .. } => message,
        other => other.to_string(),
    })
}

/// Builds the table of Rust functions and constants that `prelude.lua` uses.
fn native(
    lua: &Lua,
    json: &Json,
    watch: &Rc<Watch>,
    protocol: &Rc<Cell<Protocol>>,
) -> mlua::Result<Table> {
    let native = lua.create_table()?;
    native.raw_set("json", json.functions(lua)?)?;
    define(lua, &native, "new_json", |lua, ()| {
        Json::default().functions(lua)
    })?;
    native.raw_set("msgpack", msgpack::functions(lua)?)?;
    native.raw_set("struct", structs::functions(lua)?)?;
    native.raw_set("bit", bits::functions(lua)?)?;
    native.raw_set("null", Value::NULL)?;
    native.raw_set("version", version::redis_version())?;
    native.raw_set("version_number", version::redis_version_number())?;
    native.raw_set("is_7_2", version::is_7_2())?;
    // `clock` is the only function kept from the `os` library.
    let os: Table = lua.globals().raw_get("os")?;
    native.raw_set("clock", os.raw_get::<Function>("clock")?)?;
    os.clear()?;
    native.raw_set("json_array", Json::array_metatable(lua)?)?;
    define(lua, &native, "sha1hex", |lua, text: Value| {
        let text = lua.coerce_string(text)?;
        Ok(text.map_or_else(|| sha1_hex(b""), |text| sha1_hex(&text.as_bytes())))
    })?;
    define(lua, &native, "log", |_, (level, text)| {
        log(level, &text);
        Ok(())
    })?;
    let random = Rc::new(Random::default());
    let next = random.clone();
    define(lua, &native, "random", move |_, ()| Ok(next.next()))?;
    define(lua, &native, "seed", move |_, seed: f64| {
        random.seed(seed as i64 as i32);
        Ok(())
    })?;
    define(lua, &native, "where", |lua, ()| Ok(place(lua)))?;
    define(lua, &native, "compile", |lua, args| {
        let (text, name): (mlua::LuaString, mlua::LuaString) = args;
        let made = compile(lua, &text.as_bytes(), &name.to_string_lossy());
        Ok(made.map_or_else(|why| (None, Some(why)), |made| (Some(made), None)))
    })?;
    define(lua, &native, "reveal", reveal)?;
    let (watch, protocol) = (watch.clone(), protocol.clone());
    define(lua, &native, "ended", move |_, ()| Ok(watch.has_ended()))?;
    define(lua, &native, "speak", move |_, version: Option<f64>| {
        let chosen = match version {
            Some(2.0) => Protocol::Resp2,
            Some(3.0) => Protocol::Resp3,
            _ => return Ok(false),
        };
        protocol.set(chosen);
        Ok(true)
    })?;
    native.raw_set("many", lua.create_table()?)?;
    Ok(native)
}

/// Adds a function to `table`.
fn define<A: FromLuaMulti, R: IntoLuaMulti>(
    lua: &Lua,
    table: &Table,
    name: &str,
    function: impl Fn(&Lua, A) -> mlua::Result<R> + 'static,
) -> mlua::Result<()> {
    table.raw_set(name, lua.create_function(function)?)
}

fn log(level: i64, text: &mlua::LuaString) {
    let text = text.to_string_lossy();
    match level {
        0 => tracing::trace!("{text}"),
        1 => tracing::debug!("{text}"),
        2 => tracing::info!("{text}"),
        _ => tracing::warn!("{text}"),
    }
}

/// Converts an error raised in Rust to the string or table that Lua code expects.
fn reveal(lua: &Lua, what: Value) -> mlua::Result<Value> {
    let Value::Error(wrapped) = what else {
        return Ok(what);
    };
    let mut error = &*wrapped;
    while let mlua::Error::CallbackError { cause, .. } = error {
        error = cause;
    }
    match error.downcast_ref::<Raised>() {
        Some(Raised::Command(text)) => super::values::error(lua, text),
        Some(Raised::Text(text)) => Ok(Value::String(lua.create_string(text)?)),
        None => {
            let text = error.to_string();
            Ok(Value::String(
                lua.create_string(text.lines().next().unwrap_or_default())?,
            ))
        }
    }
}

/// Returns the source name and line of the caller of a Rust function, or `None` if the caller is not Lua code.
pub(super) fn caller(lua: &Lua) -> Option<(String, usize)> {
    let found = lua.inspect_stack(1, |debug| {
        let name = debug.source().short_src.map(|name| name.into_owned());
        Some((name?, debug.current_line()?))
    });
    found.flatten()
}

/// Returns the source name and line of the innermost stack frame in the failed script's own code.
fn place(lua: &Lua) -> (Option<String>, Option<i64>) {
    const LEVELS: usize = 12;
    for level in 1..LEVELS {
        let found = lua.inspect_stack(level, |debug| {
            let source = debug.source();
            let name = source.source.unwrap_or_default().into_owned();
            (name, source.what, debug.current_line())
        });
        match found {
            Some((source, what, Some(line))) if what != "C" && source != "=prelude" => {
                return (Some(source), Some(line as i64));
            }
            Some(_) => {}
            None => break,
        }
    }
    (None, None)
}
