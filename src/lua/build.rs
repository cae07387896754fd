//! Compiles the Lua 5.1 of the `lua-src` crate with one change, which Redis makes too: a string's hash covers all its bytes.
//!
//! Stock Lua hashes at most 32 bytes, and keeps all strings in one table. Long texts that differ in little, such as JSON jobs, then
//! collide, and creating them takes quadratic time. The hash also decides the order of `pairs`.
//!
//! `lua-src` offers only to compile its sources. So it is made to stop after preprocessing, and its output is changed and compiled.

use std::error::Error;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

const SOME_BYTES: &str = "size_t step = (l>>5)+1;";
const ALL_BYTES: &str = "size_t step = 1;";

/// The argument with which this script runs itself.
const PREPROCESS: &str = "--preprocess";

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let stock = out.join("stock");
    if env::args().any(|arg| arg == PREPROCESS) {
        // The checks of a debug build end the process if a function that `pcall` has called returns more than twenty values.
        let mut lua = lua_src::Build::new();
        lua.out_dir(&stock).debug(false).try_build(lua_src::Lua51)?;
        return Ok(());
    }
    println!("cargo::rerun-if-changed=build.rs");
    preprocess(&stock)?;

    let (mut sources, mut changes) = (Vec::new(), 0);
    for entry in fs::read_dir(stock.join("lib"))? {
        let path = entry?.path();
        if let Some(name) = path.file_name().and_then(|name| name.to_str())
            && let Some(stem) = name.strip_suffix(".o")
        {
            let (text, source) = (fs::read_to_string(&path)?, out.join(format!("{stem}.i")));
            changes += text.matches(SOME_BYTES).count();
            fs::write(&source, text.replace(SOME_BYTES, ALL_BYTES))?;
            sources.push(source);
        }
    }
    if changes != 1 {
        return Err(format!("`{SOME_BYTES}` occurs {changes} times in Lua's source").into());
    }
    sources.sort();
    // `mlua` comes later on the linker's command line, where it could not pull objects from this archive.
    cc::Build::new()
        .files(sources)
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .try_compile("lua5.1")?;
    Ok(())
}

/// Has `lua-src` write preprocessed sources in place of objects. It takes flags only from the environment, which safe code can set
/// only for another process.
fn preprocess(folder: &Path) -> Result<(), Box<dyn Error>> {
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    let mut flags = OsString::from("-E ");
    flags.extend(env::var_os("CFLAGS"));
    let mut script = Command::new(env::current_exe()?);
    let ran = script.arg(PREPROCESS).env("CFLAGS", flags).output()?;
    if !ran.status.success() {
        let said = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
        return Err(format!("cannot preprocess Lua: {said}").into());
    }
    Ok(())
}
