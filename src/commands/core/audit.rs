//! Describes the commands that the [history](redynamo_base::history) records with their client: flushes and changes of users.

use bytes::Bytes;

use super::call::Call;
use super::handling::Mark;
use super::spec::{Reach, Spec};
use redynamo_base::history::{ClientEvent, HistoryKind};
use redynamo_base::id::Db;

/// A longer argument is data rather than a name or an option.
const MAX_WORD_BYTES: usize = 64;

#[inline]
pub fn is_recorded(spec: &Spec) -> bool {
    spec.has(Mark::Flushes) || spec.has(Mark::ChangesUsers)
}

/// Returns the event of a [recorded](is_recorded) command that has run in `db`.
#[cold]
pub fn event_of(call: &Call, db: Db, user: &[u8], address: &str) -> ClientEvent {
    let spec = call.spec;
    let name = spec.full_name().replace('|', " ").to_uppercase();
    let args = call.args.get(name.split(' ').count()..).unwrap_or_default();
    let mut words = vec![name.as_str()];
    let kind = match args {
        [subject, rules @ ..] if spec.name == "SETUSER" => {
            words.push(shown(subject));
            let aspects = ["on", "off", "reset", "passwords", "rights"].into_iter();
            words.extend(aspects.filter(|it| rules.iter().any(|rule| aspect_of(rule) == *it)));
            HistoryKind::User
        }
        _ => {
            words.extend(args.iter().map(shown));
            if spec.has(Mark::ChangesUsers) {
                HistoryKind::User
            } else {
                HistoryKind::Flush
            }
        }
    };
    let mut what = words.join(" ");
    if spec.has(Mark::UsesAllKeys) && spec.reach == Reach::None {
        what += &format!(" of database {}", db.0);
    }
    ClientEvent::new(kind, &what, user, address)
}

/// Returns an argument if it is a plain word. A password becomes a user's name if the name was forgotten.
fn shown(arg: &Bytes) -> &str {
    let is_plain = |text: &&str| text.len() <= MAX_WORD_BYTES && !text.contains(char::is_control);
    let word = str::from_utf8(arg).ok().filter(is_plain);
    word.filter(|_| !has_password(arg)).unwrap_or("***")
}

fn has_password(rule: &[u8]) -> bool {
    matches!(rule, [b'>' | b'<' | b'#' | b'!', ..])
}

/// Returns what an ACL rule changes. The rule itself may hold a password or a key's name.
fn aspect_of(rule: &[u8]) -> &'static str {
    match &rule.to_ascii_lowercase()[..] {
        b"on" => "on",
        b"off" => "off",
        b"reset" => "reset",
        b"nopass" | b"resetpass" => "passwords",
        _ if has_password(rule) => "passwords",
        _ => "rights",
    }
}
