//! Which commands a script may call.

use bytes::Bytes;

use crate::acl::Denial;
use crate::core::handling::InScript;
use crate::core::session::ClientMode;
use crate::core::spec::{Flags, Spec};
use crate::{Call, CommandError, Prefixed, Session, lookup, resolve};
use redynamo_base::id::Db;
use redynamo_base::version;
use redynamo_lua::Permissions;
use redynamo_resp::Reply;

/// The client that a script runs for.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    pub session: &'a Session,
    /// Logs an ACL denial and returns its error message.
    pub deny: &'a dyn Fn(&Denial) -> String,
}

impl Caller<'_> {
    /// Checks that the caller may run `call`. The error is the reply to pass to the script.
    pub(crate) fn may(&self, call: &Call, db: Db) -> Result<(), Reply> {
        self.session
            .may(call, db)
            .map_err(|denial| Reply::error((self.deny)(&denial)))
    }
}

/// Resolves a command and checks that scripts may call it.
///
/// # Errors
/// Returns Redis' error if the call is invalid or not allowed in the script.
pub fn verify(args: &[Bytes], read_only: bool) -> Result<&'static Spec, Reply> {
    let spec = verify_one(args, read_only).map_err(CommandError::into_reply)?;
    if let Some(Prefixed { inner, .. }) = Prefixed::of(&Call { spec, args }) {
        verify_one(inner.args, read_only).map_err(CommandError::into_reply)?;
    }
    Ok(spec)
}

fn verify_one(args: &[Bytes], read_only: bool) -> Result<&'static Spec, CommandError> {
    let spec = lookup(args).map_err(|_| "ERR Unknown Redis command called from script")?;
    if !spec.allows(args.len()) {
        return Err("ERR Wrong number of args calling Redis command from script".into());
    }
    if spec.flags.has(Flags::NOSCRIPT) {
        return Err("ERR This Redis command is not allowed from script".into());
    }
    if version::is_7_2() && waits(spec, args) {
        let name = String::from_utf8_lossy(args.first().map(|name| &name[..]).unwrap_or_default());
        return Err(
            format!("ERR {name} command is not allowed with BLOCK option from scripts").into(),
        );
    }
    if read_only && spec.counts_as_write() {
        return Err("ERR Write commands are not allowed from read-only scripts.".into());
    }
    Ok(spec)
}

/// Returns an error reply if the flags in the script's shebang line forbid running it this way.
pub fn forbidden(permissions: Permissions, read_only: bool, mode: ClientMode) -> Option<Reply> {
    if permissions.no_cluster && mode == ClientMode::Cluster {
        return Some(Reply::error(
            "ERR Can not run script on cluster, 'no-cluster' flag is set.",
        ));
    }
    let writes = permissions.declared && !permissions.no_writes && read_only;
    writes.then(|| Reply::error("ERR Can not execute a script with write flag using *_ro command."))
}

/// Returns whether an `XREAD` or `XREADGROUP` call has the `BLOCK` option. Other blocking commands return immediately in scripts.
fn waits(spec: &Spec, args: &[Bytes]) -> bool {
    if !matches!(spec.in_script, InScript::RefusesBlock) {
        return false;
    }
    let mut at = 1;
    while let Some(word) = args.get(at) {
        at += match word.to_ascii_uppercase().as_slice() {
            b"BLOCK" => return true,
            b"GROUP" => 3,
            b"COUNT" | b"CLAIM" => 2,
            b"NOACK" => 1,
            _ => return false,
        };
    }
    false
}

/// Implements `redis.acl_check_cmd`. Returns `None` for an unknown command or a wrong argument count.
pub fn may_call(session: Option<&Session>, args: &[Bytes], db: Db) -> Option<bool> {
    let spec = resolve(args).ok()?;
    Some(session.is_none_or(|session| session.may(&Call { spec, args }, db).is_ok()))
}
