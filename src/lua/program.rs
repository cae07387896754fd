//! A script's text and what its first line says of it.

use bytes::Bytes;

use crate::base::sha1::sha1_hex;
use crate::resp::inline;

/// What a script may do, and what it may not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Permissions {
    /// It says so itself, in its first line: the rules are stricter.
    pub declared: bool,
    /// `no-writes`
    pub no_writes: bool,
    /// `allow-oom`
    pub allow_oom: bool,
    /// `no-cluster`
    pub no_cluster: bool,
    /// `allow-cross-slot-keys`
    pub allow_cross_slot: bool,
}

impl Permissions {
    /// Takes a flag by its name; false if there is none of that name.
    pub fn take(&mut self, flag: &[u8]) -> bool {
        match flag {
            b"no-writes" => self.no_writes = true,
            b"allow-oom" => self.allow_oom = true,
            b"no-cluster" => self.no_cluster = true,
            b"allow-cross-slot-keys" => self.allow_cross_slot = true,
            // No node here is the replica of a master.
            b"allow-stale" => {}
            _ => return false,
        }
        true
    }
}

/// A script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// The SHA-1 of its text, by which it is called.
    pub sha: Bytes,
    /// All of it.
    pub text: Bytes,
    /// Where its code begins: behind the first line if that is a shebang, whose end is kept for the numbers of lines.
    pub code: usize,
    /// What it may do.
    pub permissions: Permissions,
}

impl Program {
    /// Reads a script's first line.
    ///
    /// # Errors
    /// Redis' own for what is wrong with it.
    pub fn new(text: Bytes) -> Result<Program, String> {
        let (code, permissions) = if text.starts_with(b"#!") {
            read_shebang(&text)?
        } else {
            (0, Permissions::default())
        };
        Ok(Program {
            sha: sha1_hex(&text).into(),
            text,
            code,
            permissions,
        })
    }

    /// Copies the text, so that keeping the program does not keep the client's buffer alive.
    pub fn owned(self) -> Program {
        Program {
            text: Bytes::copy_from_slice(&self.text),
            ..self
        }
    }
}

fn read_shebang(text: &[u8]) -> Result<(usize, Permissions), String> {
    let end = memchr::memchr(b'\n', text).ok_or("ERR Invalid script shebang")?;
    let line = text.get(..end).unwrap_or_default();
    let words = inline::split(line).map_err(|_| "ERR Invalid engine in script shebang")?;
    let shown = |word: &[u8]| String::from_utf8_lossy(word).into_owned();
    let (engine, options) = words
        .split_first()
        .ok_or("ERR Invalid engine in script shebang")?;
    if engine != "#!lua" {
        return Err(format!(
            "ERR Unexpected engine in script shebang: {}",
            shown(engine)
        ));
    }
    let mut permissions = Permissions {
        declared: true,
        ..Permissions::default()
    };
    for option in options {
        let flags = option.strip_prefix(b"flags=");
        let flags =
            flags.ok_or_else(|| format!("ERR Unknown lua shebang option: {}", shown(option)))?;
        for flag in flags
            .split(|&byte| byte == b',')
            .filter(|_| !flags.is_empty())
        {
            if !permissions.take(flag) {
                return Err(format!(
                    "ERR Unexpected flag in script shebang: {}",
                    shown(flag)
                ));
            }
        }
    }
    Ok((end, permissions))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_says_what_a_script_may_do() {
        let program = Program::new("#!lua flags=no-writes,allow-stale\nreturn 1".into()).unwrap();
        assert_eq!(program.code, 33);
        assert!(
            program.permissions.declared
                && program.permissions.no_writes
                && !program.permissions.allow_oom
        );
        assert_eq!(
            Program::new("return 1".into()).unwrap().permissions,
            Permissions::default()
        );
        for (text, error) in [
            ("#!lua", "ERR Invalid script shebang"),
            (
                "#!not-lua\n",
                "ERR Unexpected engine in script shebang: not-lua",
            ),
            (
                "#!lua badger=data\n",
                "ERR Unknown lua shebang option: badger=data",
            ),
            (
                "#!lua flags=allow-what\n",
                "ERR Unexpected flag in script shebang: allow-what",
            ),
        ] {
            let found = Program::new(text.into()).unwrap_err();
            assert_eq!(found.replace("#!not", "not"), error);
        }
    }
}
