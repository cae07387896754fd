//! Redis logs JSON and Bloom filter commands as its clients sent them, so their effect depends on its version and settings.
//!
//! Where the writer's rule is known, the command is rewritten to follow it. Otherwise the result is in doubt: a live import
//! copies the key again, and the import of a file names it in the summary.

use super::wire::{Args, RedisVersion, args, find_option};
use redynamo_commands::json::arguments::{PathReach, narrowed};

const EMPTIED: &str = "a document that JSON.DEL emptied was kept, as before Redis 8";
const LOOSE_PATH: &str = "a JSON path with several matches or an escape, which Redis before 8.8 may have read differently";
const PACKED: &str =
    "arithmetic on an element of a JSON array, which Redis 8.4 and later may have rounded";
const DEFAULTS: &str = "a Bloom filter was created with the target's bf-* settings";

/// Runs `JSON.DEL KEYS[1] ARGV[1]`, but keeps an emptied document with its expiry.
const DELETE_AND_KEEP: &str = "\
local key = KEYS[1]
local empty = type(redis.pcall('JSON.ARRLEN', key)) == 'number' and '[]' or '{}'
local expires = redis.call('PEXPIRETIME', key)
if redis.call('JSON.DEL', key, ARGV[1]) > 0 and redis.call('JSON.SET', key, '$', empty, 'NX') and expires > 0 then
    redis.call('PEXPIREAT', key, string.format('%.0f', expires))
end";

/// Why and when a replayed command may not have the effect that it had in the source.
pub(crate) struct ReplayDoubt {
    pub(crate) reason: &'static str,
    pub(crate) when: DoubtWhen,
}

pub(crate) enum DoubtWhen {
    Always,
    /// If this read fails just before the command.
    FailsBefore(Args),
    /// If this read fails just after the command.
    FailsAfter(Args),
}

/// Rewrites a command to follow the rules of `writer`, the version that logged it if that is known.
pub(crate) fn follow_writer(
    command: &mut Args,
    writer: Option<RedisVersion>,
) -> Option<ReplayDoubt> {
    if command[0].starts_with(b"JSON.") {
        let (doubt, emptied) = (json_doubt(command, writer), rewrite_json(command, writer));
        doubt.or(emptied)
    } else if command[0].starts_with(b"BF.") {
        bloom_doubt(command, writer)
    } else {
        None
    }
}

fn json_doubt(command: &Args, writer: Option<RedisVersion>) -> Option<ReplayDoubt> {
    // A path follows the key. In `JSON.ARRPOP`, `FORMAT name` may come between them.
    let (step, count) = match &command[0][..] {
        b"JSON.MSET" => (3, usize::MAX),
        b"JSON.ARRPOP" => (2, 2),
        _ => (1, 1),
    };
    let may_be_old = writer.is_none_or(|version| version < (8, 8));
    let may_round =
        command[0].starts_with(b"JSON.NUM") && writer.is_none_or(|version| version >= (8, 4));
    let mut paths = command.iter().skip(2).step_by(step).take(count);
    let reason = paths.find_map(|path| {
        let reach = PathReach::of(path)?;
        // Until 8.8, releases kept changing what filters select, which of several matches are skipped (7.4 leaves `[10,11]` of
        // twelve numbers after `JSON.DEL key $[*]`), and whether a new member's name keeps its escapes.
        if may_be_old && (reach.several || path.contains(&b'\\')) {
            Some(LOOSE_PATH)
        } else {
            // Redis rounds the result to the format in which it has packed the array, which depends on the array's history.
            (may_round && reach.element).then_some(PACKED)
        }
    })?;
    Some(ReplayDoubt {
        reason,
        when: DoubtWhen::Always,
    })
}

fn rewrite_json(command: &mut Args, writer: Option<RedisVersion>) -> Option<ReplayDoubt> {
    match (&command[0][..], &command[1..]) {
        (b"JSON.DEL" | b"JSON.FORGET", [key, path, ..])
            if writer.is_none_or(|version| version < (8, 0)) && PathReach::of(path)?.top_level =>
        {
            // An AOF names only the version that began it, and a later one may have continued it.
            let when = DoubtWhen::FailsAfter(args!["JSON.GET", key.clone(), ".*"]);
            *command = args!["EVAL", DELETE_AND_KEEP, "1", key.clone(), path.clone()];
            return Some(ReplayDoubt {
                reason: EMPTIED,
                when,
            });
        }
        (b"JSON.SET", [key, path, value, options @ ..]) => {
            let (mut value, mut options) = (value.clone(), options.to_vec());
            // The source had no document, or it would not have logged this command; the target may have kept an empty one.
            if PathReach::of(path)?.root {
                options.retain(|option| !option.eq_ignore_ascii_case(b"NX"));
            }
            // Store the numbers that a snapshot would hold, and not the shortened ones that `FPHA` gives here.
            if let Some(at) = find_option(&options, b"FPHA") {
                value = narrowed(&value, options.get(at + 1)?)?;
                options.drain(at..at + 2);
            }
            *command = [args!["JSON.SET", key.clone(), path.clone(), value], options].concat();
        }
        // Redis before 8.6 accepts further paths, and ignores them.
        (b"JSON.CLEAR", _) => command.truncate(3),
        _ => {}
    }
    None
}

/// Doubts a command that may create a filter with a parameter from the settings.
fn bloom_doubt(command: &Args, writer: Option<RedisVersion>) -> Option<ReplayDoubt> {
    // Redis matches the options of `BF.INSERT` by their first letters.
    let options: Vec<_> = match &command[0][..] {
        b"BF.ADD" | b"BF.MADD" => Vec::new(),
        b"BF.INSERT" | b"BF.RESERVE" => {
            let words = command.iter().skip(2).map(|word| word.to_ascii_uppercase());
            words.take_while(|word| !word.starts_with(b"I")).collect()
        }
        _ => return None,
    };
    let has = |start: &[u8]| options.iter().any(|option| option.starts_with(start));
    let has_size = command[0] == "BF.RESERVE" || (has(b"C") && has(b"ER"));
    // `bf-expansion-factor` came with Redis 8.
    let has_growth = has(b"EX") || has(b"NON") || writer.is_some_and(|version| version < (8, 0));
    let key = command.get(1)?;
    (!(has(b"NOC") || (has_size && has_growth))).then(|| ReplayDoubt {
        reason: DEFAULTS,
        when: DoubtWhen::FailsBefore(args!["BF.INFO", key.clone(), "ITEMS"]),
    })
}
