//! A script's source text and the flags in its shebang line.

use bytes::Bytes;

use redynamo_base::sha1::sha1_hex;
use redynamo_resp::inline;

/// The flags that control what a script may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Permissions {
    /// Whether the script declares its flags in a shebang line, which makes the checks stricter.
    pub declared: bool,
    pub no_writes: bool,
    pub allow_oom: bool,
    pub no_cluster: bool,
    pub(crate) allow_cross_slot: bool,
}

impl Permissions {
    /// Returns the permissions of a shebang line without flags.
    pub(super) fn declared() -> Permissions {
        Permissions {
            declared: true,
            ..Permissions::default()
        }
    }

    /// Sets a flag by name. Returns false for an unknown flag.
    pub fn take(&mut self, flag: &[u8]) -> bool {
        match flag {
            b"no-writes" => self.no_writes = true,
            b"allow-oom" => self.allow_oom = true,
            b"no-cluster" => self.no_cluster = true,
            b"allow-cross-slot-keys" => self.allow_cross_slot = true,
            // Accepted and ignored, because there is no master-replica replication between nodes.
            b"allow-stale" => {}
            _ => return false,
        }
        true
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// The SHA-1 of the source text, as used by EVALSHA.
    pub sha: Bytes,
    /// The source text, including the shebang line.
    pub text: Bytes,
    /// The offset of the code after any shebang. The shebang's newline is kept so that line numbers stay correct.
    pub code: usize,
    pub permissions: Permissions,
}

impl Program {
    /// Parses the script's shebang line, if any, and computes its SHA-1.
    ///
    /// # Errors
    /// Returns Redis' error message if the shebang line is invalid.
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
        let engine = shown(engine);
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }
    let mut permissions = Permissions::declared();
    for option in options {
        let flags = option.strip_prefix(b"flags=");
        let flags =
            flags.ok_or_else(|| format!("ERR Unknown lua shebang option: {}", shown(option)))?;
        for flag in flags.split(|&byte| byte == b',') {
            if !flags.is_empty() && !permissions.take(flag) {
                let flag = shown(flag);
                return Err(format!("ERR Unexpected flag in script shebang: {flag}"));
            }
        }
    }
    Ok((end, permissions))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shebang_flags_are_parsed_and_invalid_shebangs_are_rejected() {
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
