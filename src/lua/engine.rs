//! The per-thread Lua interpreter. It is created on first use, and reused together with its cache of compiled scripts.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use mlua::{
    FromLuaMulti, Function, IntoLuaMulti, Lua, LuaOptions, RegistryKey, StdLib, Table, Value,
};
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

use super::bridge::{Bridge, hosted};
use super::functions::read_functions;
use super::json::Json;
use super::limits::{Ending, MEMORY, Watch, lift_memory_limit, overseen};
use super::random::Random;
use super::values::strings;
use super::{
    OUTGROWN, Overseer, Program, Raised, ScriptHost, ScriptInput, ScriptLog, bits, msgpack, structs,
};
use redynamo_base::memory::HEADROOM;
use redynamo_base::sha1::sha1_hex;
use redynamo_base::version;
use redynamo_resp::{Protocol, Reply};

/// The capacity of the compiled-script cache, in bytes of source text.
const COMPILED: u64 = 8 * 1024 * 1024;

/// A script whose source contains `unpack` may pass thousands of arguments to `redis.call`, so it gets a variant of that function
/// that accepts so many.
const SPREADS: &[u8] = b"unpack";

/// An interpreter that holds more bytes than this after a script is discarded, so that the next script has nearly the full limit.
const KEPT: usize = MEMORY / 8;

thread_local! {
    /// This thread's idle Lua interpreter. `None` while a script runs, so that a nested run creates its own.
    static ENGINE: RefCell<Option<Box<Engine>>> = const { RefCell::new(None) };
}

/// Runs a script to completion, and returns the reply for the client.
pub fn run(run: &ScriptInput, host: &mut dyn ScriptHost) -> Reply {
    overseen(run.overseer, || with_engine(|engine| engine.run(run, host)))
        .unwrap_or_else(Reply::error)
}

/// Compiles a script.
///
/// # Errors
/// Returns the compile error with Redis' wording.
pub fn check(program: &Program) -> Result<(), String> {
    with_engine(|engine| engine.compiled(program, false).map(drop))
}

/// Loads a library, and returns the functions that it registers, sorted by name.
///
/// # Errors
/// Returns Redis' error message if the library is invalid or `overseer` reports a timeout.
pub fn load(
    program: &Program,
    overseer: &dyn Overseer,
) -> Result<Vec<super::functions::Function>, String> {
    let functions = with_engine(|engine| {
        let compiled = overseen(overseer, || engine.compiled(program, true));
        engine.log.take().write();
        let registered = engine.lua.registry_value(&compiled?.made);
        let functions = registered.and_then(|it| read_functions(&it));
        functions.map_err(|error| format!("ERR {error}"))
    });
    let found = Some(functions?).filter(|found| !found.is_empty());
    found.ok_or_else(|| "ERR No functions registered".into())
}

fn with_engine<T>(work: impl FnOnce(&mut Engine) -> Result<T, String>) -> Result<T, String> {
    let mut engine = match ENGINE.take() {
        Some(engine) => engine,
        None => Box::new(Engine::new().map_err(|error| failed(&error))?),
    };
    let result = work(&mut engine);
    if engine.is_clean() {
        ENGINE.set(Some(engine));
    }
    result
}

/// Converts an internal interpreter error to the text of an error reply.
fn failed(error: &mlua::Error) -> String {
    let text = error.to_string();
    let line = text.lines().next().unwrap_or_default();
    format!("ERR Error running script: {line}")
}

struct Engine {
    lua: Lua,
    launch: Function,
    load_library: Function,
    /// The globals of a script.
    environment: Table,
    compiled: Cache<Bytes, Rc<Compiled>, BySize>,
    watch: Rc<Watch>,
    bridge: Rc<Bridge>,
    json: Json,
    random: Rc<Random>,
    log: Rc<RefCell<ScriptLog>>,
}

/// A compiled script or a loaded library.
struct Compiled {
    /// The script's function, or the table of the functions that the library has registered. It is in the registry, because mlua
    /// has only 8,000 handles, and a command's arguments need them.
    made: RegistryKey,
    /// The length of the text.
    size: usize,
    /// Whether the text contains [`SPREADS`].
    may_give_many: bool,
}

#[derive(Clone)]
struct BySize;

impl Weighter<Bytes, Rc<Compiled>> for BySize {
    fn weight(&self, _: &Bytes, compiled: &Rc<Compiled>) -> u64 {
        compiled.size as u64 + 1024
    }
}

impl Engine {
    fn new() -> mlua::Result<Engine> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let json = Json::default();
        let watch = Rc::<Watch>::default();
        let bridge = Rc::new(Bridge::new(&lua, &watch)?);
        let (random, log) = (Rc::default(), Rc::default());
        let native = native(&lua, &json, &watch, &bridge, &random, &log)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (launch, load_library, environment) = prelude.call(&native)?;
        watch.reset(&lua)?;
        Ok(Engine {
            lua,
            launch,
            load_library,
            environment,
            compiled: Cache::with_weighter(COMPILED, BySize),
            watch,
            bridge,
            json,
            random,
            log,
        })
    }

    /// Compiles a script or loads a library, unless it is cached.
    fn compiled(&mut self, program: &Program, is_library: bool) -> Result<Rc<Compiled>, String> {
        if let Some(known) = self.compiled.get(&program.sha) {
            return Ok(known.clone());
        }
        let internal = |error| format!("ERR {error}");
        self.watch.limit_memory(&self.lua).map_err(internal)?;
        let code = program.text.get(program.code..).unwrap_or_default();
        let made = if is_library {
            self.lua.create_registry_value(self.loaded(code)?)
        } else {
            let body = compile(&self.lua, code, "@user_script")
                .map_err(|why| format!("ERR Error compiling script (new function): {why}"))?;
            body.set_environment(self.environment.clone())
                .and_then(|_| self.lua.create_registry_value(body))
        };
        let compiled = Rc::new(Compiled {
            made: made.map_err(internal)?,
            size: program.text.len(),
            may_give_many: memchr::memmem::find(code, SPREADS).is_some(),
        });
        // A copy, because the original may keep the buffer of a request alive.
        let sha = Bytes::copy_from_slice(&program.sha);
        self.compiled.insert(sha, compiled.clone());
        self.lua.expire_registry_values();
        Ok(compiled)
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
    fn called(&self, compiled: &Compiled, function: Option<&Bytes>) -> mlua::Result<Function> {
        let Some(name) = function else {
            return self.lua.registry_value(&compiled.made);
        };
        let registered: Table = self.lua.registry_value(&compiled.made)?;
        registered.raw_get(self.lua.create_string(name)?)
    }

    fn run(&mut self, run: &ScriptInput, host: &mut dyn ScriptHost) -> Result<Reply, String> {
        let compiled = self.compiled(run.program, run.function.is_some())?;
        lift_memory_limit(&self.lua).map_err(|error| failed(&error))?;
        let body = self.called(&compiled, run.function);
        let body = body.map_err(|_| "ERR Function not found")?;
        // Each interpreter loads a library for itself, but only `FUNCTION LOAD` logs that.
        self.log.take();
        self.random.start(run.seed);
        self.json.reset();
        self.bridge.protocol.set(Protocol::Resp2);
        let launch = || self.launch(&body, compiled.may_give_many, run);
        let answer = self.watch.measuring(|| hosted(host, launch));
        host.take_log(self.log.take());
        match self.watch.ending() {
            None => {}
            Some(Ending::Outgrown) => {
                host.note_outgrown();
                return Err(OUTGROWN.into());
            }
            // The host aborted the script inside `redis.call`. No internal code was interrupted, so the interpreter can be
            // reused.
            Some(Ending::ByHost) => drop(self.watch.reset(&self.lua)),
            Some(Ending::ByOverseer(why)) => {
                return Err(format!("ERR {why} script: {}", name(run)));
            }
        }
        answer.map_err(|error| failed(&error))
    }

    fn launch(
        &self,
        body: &Function,
        may_give_many: bool,
        run: &ScriptInput,
    ) -> mlua::Result<Reply> {
        let lua = &self.lua;
        let (keys, args) = (strings(lua, run.keys)?, strings(lua, run.args)?);
        let given = (body, &keys, &args, run.function.is_some(), may_give_many);
        self.watch.limit_memory(lua)?;
        let (done, value): (bool, Value) = self.launch.call(given)?;
        lift_memory_limit(lua)?;
        if done {
            self.bridge.reply(&value)
        } else {
            Ok(Reply::Error(error_text(&value, run)))
        }
    }

    /// Returns whether the interpreter can be reused for the next script.
    fn is_clean(&self) -> bool {
        !self.watch.has_ended() && self.lua.used_memory() < KEPT.min(HEADROOM.limit() / 64)
    }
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
    bridge: &Rc<Bridge>,
    random: &Rc<Random>,
    log: &Rc<RefCell<ScriptLog>>,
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
    let (log, next, random) = (log.clone(), random.clone(), random.clone());
    define(lua, &native, "log", move |_, line| {
        let (level, text): (i64, mlua::LuaString) = line;
        log.borrow_mut().push(level, text.to_string_lossy());
        Ok(())
    })?;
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
    native.raw_set("asks", &bridge.asks)?;
    native.raw_set("many", &bridge.many)?;
    let (watch, calls, bridge) = (watch.clone(), bridge.clone(), bridge.clone());
    define(lua, &native, "call", move |lua, args| calls.call(lua, args))?;
    define(lua, &native, "ended", move |_, ()| Ok(watch.has_ended()))?;
    define(lua, &native, "speak", move |_, version: Option<f64>| {
        let chosen = match version {
            Some(2.0) => Protocol::Resp2,
            Some(3.0) => Protocol::Resp3,
            _ => return Ok(false),
        };
        bridge.protocol.set(chosen);
        Ok(true)
    })?;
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
