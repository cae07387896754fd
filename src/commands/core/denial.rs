//! ACL denials, and Redis' error message for each reason and context.

use bytes::Bytes;

use super::spec::Spec;

/// The reason for an ACL denial. If several selectors deny a call, the variant declared last is reported, because its selector
/// came closest to permitting the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialReason {
    /// The user may not access the database.
    Database,
    /// The user may not run the command.
    Command,
    /// The user may not access a key.
    Key,
    /// The user may not access a Pub/Sub channel.
    Channel,
    /// The user may not read all keys, which the `BY` and `GET` patterns of `SORT` require.
    UnnamedKeys,
    /// Authentication failed.
    Auth,
    /// Login by client certificate failed.
    Certificate,
}

impl DenialReason {
    /// Returns the name used in `ACL LOG` and metrics.
    pub fn word(self) -> &'static str {
        match self {
            DenialReason::Database => "database",
            DenialReason::Command => "command",
            DenialReason::Key | DenialReason::UnnamedKeys => "key",
            DenialReason::Channel => "channel",
            DenialReason::Auth => "auth",
            DenialReason::Certificate => "tls-cert",
        }
    }
}

/// Where a command was called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallSite {
    /// Outside any transaction or script.
    TopLevel,
    /// The command was being queued after `MULTI`.
    Queued,
    /// The command was called by `EXEC`, as part of a transaction.
    Exec,
    /// From a script or function.
    Script,
}

/// A failed ACL check.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Denial {
    pub reason: DenialReason,
    /// The position of the argument that was refused.
    at: usize,
    /// The denied argument, or the command's name.
    pub object: Bytes,
}

/// A denied argument is truncated to this length.
const MAX_OBJECT_BYTES: usize = 1024;

impl Denial {
    pub(crate) fn new(reason: DenialReason, command: &Spec, args: &[Bytes], at: usize) -> Denial {
        match args.get(at).filter(|_| at > 0) {
            Some(arg) => Denial {
                at,
                ..Denial::of(reason, arg)
            },
            None => Denial::of(reason, command.full_name().as_bytes()),
        }
    }

    /// Creates a denial that refers to no argument position.
    pub fn of(reason: DenialReason, object: &[u8]) -> Denial {
        Denial {
            reason,
            at: 0,
            object: Bytes::copy_from_slice(&object[..object.len().min(MAX_OBJECT_BYTES)]),
        }
    }

    /// Returns the error message for the client.
    pub fn error(&self, user: &[u8], context: CallSite) -> String {
        let (brief, late) = match self.reason {
            DenialReason::UnnamedKeys => return format!("ERR {}", self.explanation(user)),
            DenialReason::Command => (
                self.explanation(user),
                " to execute the command or subcommand",
            ),
            DenialReason::Key => (
                "No permissions to access a key".to_owned(),
                " to touch the specified keys",
            ),
            DenialReason::Channel => (
                "No permissions to access a channel".to_owned(),
                " to access one of the channels used as arguments",
            ),
            other => (format!("No permissions to access {}", other.word()), ""),
        };
        match context {
            CallSite::TopLevel | CallSite::Queued => format!("NOPERM {brief}"),
            CallSite::Script => format!("ERR ACL failure in script: {brief}"),
            CallSite::Exec => format!(
                "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This \
                 command is no longer allowed for the following reason: no permission{late}"
            ),
        }
    }

    /// Returns the detailed message for `ACL DRYRUN`.
    pub(crate) fn explanation(&self, user: &[u8]) -> String {
        let user = String::from_utf8_lossy(user);
        let object = String::from_utf8_lossy(&self.object);
        match self.reason {
            DenialReason::UnnamedKeys => {
                format!(
                    "{} option of SORT denied due to insufficient ACL permissions.",
                    object.to_uppercase()
                )
            }
            DenialReason::Command => {
                format!("User {user} has no permissions to run the '{object}' command")
            }
            DenialReason::Database => {
                format!("User {user} has no permissions to access database {object}")
            }
            other => format!(
                "User {user} has no permissions to access the '{object}' {}",
                other.word()
            ),
        }
    }
}
