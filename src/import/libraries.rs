//! Imports function libraries, with the same conflict policy as keys.

use bytes::Bytes;

use super::copier::Copier;
use super::error::Result;
use super::ownership::KeyClaim;
use super::state::{Name, Table};
use super::wire::{Args, args, one_line};
use redynamo_base::id::Db;
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_rdb::{DumpPayload, read_string};
use redynamo_resp::Reply;

/// The reserved database number under which the import state records function libraries.
pub(crate) const LIBRARIES: u8 = Db::OWN.0;

pub(crate) fn library(name: &[u8]) -> Name {
    Name {
        db: LIBRARIES,
        key: Bytes::copy_from_slice(&name[..name.len().min(MAX_KEY_BYTES)]),
    }
}

/// Returns the library name from the `#!lua name=...` header of `code`.
pub(crate) fn library_of(code: &[u8]) -> Name {
    let mut words = code.split(|byte| byte.is_ascii_whitespace() || b"=\"'".contains(byte));
    words.find(|word| word.eq_ignore_ascii_case(b"name"));
    library(words.find(|word| !word.is_empty()).unwrap_or_default())
}

impl Copier<'_> {
    pub(crate) fn load_library(&mut self, code: Bytes) -> Result<()> {
        let name = library_of(&code);
        if !self.copies_libraries || self.claim(&name)? == KeyClaim::Denied {
            return Ok(());
        }
        self.state.add(Table::Libraries, &name)?;
        let reply = self.run_keyless(args!["FUNCTION", "LOAD", "REPLACE", code])?;
        if let Some(Reply::Error(why)) = reply {
            let reason = format!("FUNCTION LOAD was refused ({})", one_line(&why));
            self.omit(&reason, &name)?;
        }
        Ok(())
    }

    pub(crate) fn delete_libraries(&mut self) -> Result<()> {
        self.state
            .names(Table::Libraries)
            .try_for_each(|name| self.delete_library(&name?))
    }

    fn delete_library(&mut self, name: &Name) -> Result<()> {
        if self.state.has(Table::Libraries, name)? {
            self.run_keyless(args!["FUNCTION", "DELETE", name.key.clone()])?;
            self.state.remove(Table::Libraries, name)?;
        }
        Ok(())
    }

    /// Applies a `FUNCTION` command of the source.
    pub(crate) fn change_libraries(&mut self, subcommand: &[u8], rest: &[Bytes]) -> Result<()> {
        match (&subcommand.to_ascii_uppercase()[..], rest) {
            (b"LOAD", [.., code]) => return self.load_library(code.clone()),
            (b"DELETE", [name]) => return self.delete_library(&library(name)),
            (b"FLUSH", _) => return self.delete_libraries(),
            (b"RESTORE", [payload, mode @ ..]) => {
                if let Some(codes) = dumped_libraries(payload) {
                    if mode.iter().any(|word| word.eq_ignore_ascii_case(b"FLUSH")) {
                        self.delete_libraries()?;
                    }
                    return codes
                        .into_iter()
                        .try_for_each(|code| self.load_library(code));
                }
            }
            _ => {}
        }
        let command = format!("FUNCTION {}", one_line(subcommand));
        Ok(self.state.omit("unsupported command", &command)?)
    }

    /// Runs an idempotent command after all queued writes. Returns `None` in a dry run.
    pub(crate) fn run_keyless(&mut self, command: Args) -> Result<Option<Reply>> {
        if self.job.options.dry_run {
            Ok(None)
        } else {
            Ok(self.target()?.ask_all(0, &[command])?.pop())
        }
    }
}

/// Extracts the code of each library from a `FUNCTION DUMP` payload.
fn dumped_libraries(payload: &[u8]) -> Option<Vec<Bytes>> {
    let (body, _) = DumpPayload::verify(payload).ok()?;
    let (mut codes, mut at) = (Vec::new(), 0);
    while at < body.len() {
        let (code, end) = read_string(body, at + 1)?;
        codes.push(code);
        at = end;
    }
    Some(codes)
}
