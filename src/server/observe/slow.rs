//! The slow log: the latest commands that took at least `slowlog-log-slower-than`, as SLOWLOG shows them.
//!
//! Running a command consumes its arguments, so references to them are kept from its start, without copying. Only the arguments
//! of a slow command are truncated, redacted and stored.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use redynamo_commands::core::facts::{FormattedTraceEvent, SlowEntry};
use redynamo_commands::core::handling::Secrets;
use redynamo_commands::core::spec::Flags;
use redynamo_commands::{Call, Prefixed, Session, Spec};
use redynamo_config::{self as config, Config};
use redynamo_resp::Arguments;

/// The number of arguments that are logged, as in Redis. If there are more, the last entry gives the number omitted.
const MAX_ARGUMENTS: usize = 32;
/// Logged arguments are truncated to this length, as in Redis.
const MAX_BYTES: usize = 128;
/// The text that is logged in place of a secret argument, such as a password.
pub(super) const REDACTED: Bytes = Bytes::from_static(b"(redacted)");

/// The latest slow commands, and the settings that select them.
#[derive(Debug, Default)]
pub struct SlowLog {
    /// The minimum duration of a logged command, in microseconds; `u64::MAX` disables the log.
    threshold: AtomicU64,
    limit: AtomicUsize,
    /// Whether commands are traced, so that slow log entries can include their traces.
    traces: AtomicBool,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    next_id: u64,
    /// The slow log entries, newest first.
    entries: VecDeque<SlowEntry>,
}

/// A command's arguments, kept while it runs so that they can be added to the slow log if it turns out to be slow.
#[derive(Debug)]
pub(crate) struct HeldArguments {
    spec: &'static Spec,
    args: Arguments,
    /// The number of arguments before truncation.
    count: usize,
    /// How many further commands run in the same step of a transaction.
    pub(crate) companions: usize,
}

impl SlowLog {
    /// Creates an empty slow log with the configured threshold and length.
    pub(crate) fn new(config: &Config) -> SlowLog {
        let log = SlowLog::default();
        log.configure(config);
        log
    }

    /// Applies the slow log settings.
    pub(crate) fn configure(&self, config: &Config) {
        let micros = |slow: Duration| u64::try_from(slow.as_micros()).unwrap_or(u64::MAX);
        let threshold = config.slowlog_slower_than.map_or(u64::MAX, micros);
        self.threshold.store(threshold, Ordering::Relaxed);
        self.limit.store(config.slowlog_max_len, Ordering::Relaxed);
        self.traces.store(config.slowlog_trace, Ordering::Relaxed);
        self.kept.lock().entries.truncate(config.slowlog_max_len);
    }

    /// Saves a command's arguments before it runs, so that they can be logged if it is slow. Returns `None` if the slow log is
    /// disabled or excludes the command.
    pub(crate) fn hold(
        &self,
        spec: Option<&'static Spec>,
        args: &Arguments,
    ) -> Option<HeldArguments> {
        let spec = spec.filter(|spec| !spec.flags.has(Flags::SKIP_SLOWLOG))?;
        if self.threshold.load(Ordering::Relaxed) == u64::MAX {
            return None;
        }
        let args_held = args.iter().take(MAX_ARGUMENTS).cloned().collect();
        Some(HeldArguments {
            spec,
            args: args_held,
            count: args.len(),
            companions: 0,
        })
    }

    /// Whether slow commands are kept with their traces.
    pub(crate) fn follows(&self) -> bool {
        self.traces.load(Ordering::Relaxed)
    }

    /// Logs a finished command if it was slow, with its trace if it has one.
    pub(crate) fn note(
        &self,
        held: HeldArguments,
        took: Duration,
        session: &Session,
        steps: impl FnOnce() -> Vec<FormattedTraceEvent>,
    ) {
        let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        if took_us >= self.threshold.load(Ordering::Relaxed) {
            self.keep(SlowEntry {
                id: 0,
                at_s: super::system::wall().as_secs(),
                took_us,
                args: held.shown(),
                addr: session.addr.clone(),
                name: Bytes::copy_from_slice(&session.name),
                steps: steps(),
            });
        }
    }

    /// Returns the latest `count` entries, newest first.
    pub fn latest(&self, count: usize) -> Vec<SlowEntry> {
        let kept = self.kept.lock();
        kept.entries.iter().take(count).cloned().collect()
    }

    #[allow(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        self.kept.lock().entries.len()
    }

    /// Removes all entries. Entry ids keep increasing.
    pub(crate) fn reset(&self) {
        self.kept.lock().entries.clear();
    }

    fn keep(&self, entry: SlowEntry) {
        let mut kept = self.kept.lock();
        let id = kept.next_id;
        kept.next_id = id.wrapping_add(1);
        kept.entries.push_front(SlowEntry { id, ..entry });
        kept.entries.truncate(self.limit.load(Ordering::Relaxed));
    }
}

impl HeldArguments {
    /// Returns copies of the arguments, truncated and with secrets redacted.
    fn shown(&self) -> Vec<Bytes> {
        let secret = secrets(self.spec, &self.args);
        let shown = |(at, arg): (usize, &Bytes)| if secret(at) { REDACTED } else { shortened(arg) };
        let mut args: Vec<Bytes> = self.args.iter().enumerate().map(shown).collect();
        if self.count > MAX_ARGUMENTS {
            args.truncate(MAX_ARGUMENTS - 1);
            args.push(format!("... ({} more arguments)", self.count - args.len()).into());
        }
        if self.companions > 0 {
            args.push(format!("... ({} more commands in the transaction)", self.companions).into());
        }
        args
    }
}

/// Returns a truncated copy of the argument. A slice would keep the whole request alive.
fn shortened(arg: &Bytes) -> Bytes {
    let Some((first, rest @ [_, ..])) = arg.split_at_checked(MAX_BYTES) else {
        return Bytes::copy_from_slice(arg);
    };
    let more = format!("... ({} more bytes)", rest.len());
    [first, more.as_bytes()].concat().into()
}

/// Returns a predicate for the positions of the arguments that must be redacted.
pub(super) fn secrets<'a>(
    spec: &'static Spec,
    args: &'a [Bytes],
) -> Box<dyn Fn(usize) -> bool + 'a> {
    let named = |at: usize| {
        let directive = args
            .get(at)
            .and_then(|name| config::find(str::from_utf8(name).ok()?));
        directive.is_some_and(|directive| directive.concealed || directive.redacted)
    };
    if let Some(Prefixed { inner, .. }) = Prefixed::of(&Call { spec, args }) {
        let skipped = args.len() - inner.args.len();
        if Prefixed::of(&inner).is_some() {
            return Box::new(move |at| at > skipped);
        }
        let secret = secrets(inner.spec, inner.args);
        return Box::new(move |at| at.checked_sub(skipped).is_some_and(&secret));
    }
    match spec.secrets {
        Secrets::From(first) => Box::new(move |at| at >= first),
        Secrets::SettingValues => Box::new(move |at| at > 2 && at % 2 == 1 && named(at - 1)),
        Secrets::Found(find) => {
            let secrets = find(args);
            Box::new(move |at| secrets.binary_search(&at).is_ok())
        }
        Secrets::BehindAuth => {
            let is_auth = |at: usize| {
                args.get(at)
                    .is_some_and(|arg| arg.eq_ignore_ascii_case(b"auth"))
            };
            Box::new(move |at| (at.saturating_sub(2)..at).any(is_auth))
        }
        Secrets::None => Box::new(|_| false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_commands::lookup;
    use redynamo_config::Sources;

    fn log(slower_than: &str, max_len: &str) -> SlowLog {
        let settings = Sources::default().load().unwrap();
        settings
            .set(&[
                ("slowlog-log-slower-than", slower_than),
                ("slowlog-max-len", max_len),
            ])
            .unwrap();
        SlowLog::new(&settings.config())
    }

    fn run(log: &SlowLog, command: &str, took_us: u64) -> Vec<String> {
        let args: Arguments = command
            .split(' ')
            .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
            .collect();
        let held = log.hold(lookup(&args).ok(), &args);
        if let Some(held) = held {
            log.note(
                held,
                Duration::from_micros(took_us),
                &Session::default(),
                Vec::new,
            );
        }
        let text = |arg: &Bytes| String::from_utf8_lossy(arg).into_owned();
        log.latest(1)
            .first()
            .map(|entry| entry.args.iter().map(text).collect())
            .unwrap_or_default()
    }

    #[test]
    fn slow_commands_are_listed_newest_first_and_ids_survive_a_reset() {
        let log = log("100", "2");
        for took in [99, 100, 101, 102] {
            run(&log, "get k", took);
        }
        let kept: Vec<_> = log
            .latest(9)
            .iter()
            .map(|entry| (entry.id, entry.took_us))
            .collect();
        assert_eq!(kept, [(2, 102), (1, 101)]);
        log.reset();
        assert_eq!(log.len(), 0);
        run(&log, "get k", 500);
        assert_eq!(log.latest(9)[0].id, 3);
    }

    #[test]
    fn threshold_zero_logs_all_commands_and_a_negative_one_none() {
        assert_eq!(run(&log("0", "9"), "get k", 0), ["get", "k"]);
        assert!(run(&log("-1", "9"), "get k", u64::MAX).is_empty());
        assert!(run(&log("0", "0"), "get k", 9).is_empty());
    }

    #[test]
    fn long_commands_are_shortened_as_redis_shortens_them() {
        let log = log("0", "9");
        let many = format!("mget{}", " k".repeat(40));
        let shown = run(&log, &many, 1);
        assert_eq!(
            (shown.len(), shown[31].as_str()),
            (32, "... (10 more arguments)")
        );
        assert_eq!(run(&log, &format!("mget{}", " k".repeat(31)), 1).len(), 32);
        let shown = run(&log, &format!("set k {}", "x".repeat(130)), 1);
        assert_eq!(shown[2], format!("{}... (2 more bytes)", "x".repeat(128)));
    }

    #[test]
    fn slow_log_redacts_passwords() {
        let log = log("0", "9");
        let cases = [
            ("auth me hush", "auth (redacted) (redacted)"),
            (
                "hello 3 auth me hush setname x",
                "hello 3 auth (redacted) (redacted) setname x",
            ),
            (
                "config set timeout 5 requirepass hush",
                "config set timeout 5 requirepass (redacted)",
            ),
            ("acl setuser me >hush", "acl setuser (redacted) (redacted)"),
            (
                "dynamo.with r 1 auth hush",
                "dynamo.with r 1 auth (redacted)",
            ),
            (
                "config set cluster-secret-alternate hush",
                "config set cluster-secret-alternate (redacted)",
            ),
            (
                "migrate h 1 k 0 1 auth keys auth2 me hush",
                "migrate h 1 k 0 1 auth (redacted) auth2 (redacted) (redacted)",
            ),
            ("set auth hush", "set auth hush"),
        ];
        for (command, shown) in cases {
            assert_eq!(run(&log, command, 1).join(" "), shown);
        }
    }

    #[test]
    fn slow_log_length_and_threshold_can_be_reconfigured() {
        let (first, settings) = (log("0", "9"), Sources::default().load().unwrap());
        run(&first, "get a", 1);
        run(&first, "get b", 1);
        settings.set(&[("slowlog-max-len", "1")]).unwrap();
        first.configure(&settings.config());
        assert_eq!(first.len(), 1);
        run(&first, "get c", 9_999);
        assert_eq!(first.latest(1)[0].args[1], "b", "10 ms is the default");
    }
}
