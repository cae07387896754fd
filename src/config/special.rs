//! Parsers for settings with special syntax. Each takes a statement's arguments and the previous value, and returns the new
//! value. An empty previous value starts a new list.

use std::collections::{BTreeMap, BTreeSet};

use super::{redis, value};

/// Parses the arguments of one statement; see [`super::SettingKind::Words`].
pub type WordsParser = fn(&[String], &str) -> Result<String, String>;

/// The maximum number of addresses in `bind`, as in Redis.
const MAX_BIND_ADDRESSES: usize = 16;

/// Parses `bind`. The addresses replace those of any earlier `bind` statement; `""` means no addresses.
pub(super) fn bind(words: &[String], _previous: &str) -> Result<String, String> {
    if words.len() > MAX_BIND_ADDRESSES {
        return Err("Too many bind addresses specified.".to_owned());
    }
    Ok(Vec::from_iter(non_empty(words)).join(" "))
}

/// Parses `join`. Statements accumulate. Addresses are separated by spaces or commas, so one environment variable can hold
/// several.
pub(super) fn join(words: &[String], previous: &str) -> Result<String, String> {
    let mut addresses: Vec<String> = previous.split_whitespace().map(str::to_owned).collect();
    let given = words.iter().flat_map(|word| word.split([',', ' ']));
    for address in given.filter(|address| !address.is_empty()) {
        let address = with_port(address)?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses.join(" "))
}

/// Parses `bf-error-rate`. As in Redis, a rate above 0.25 counts as 0.25.
pub(super) fn error_rate(words: &[String], _previous: &str) -> Result<String, String> {
    let [word] = words else {
        return Err("wrong number of arguments".to_owned());
    };
    match word.parse::<f64>() {
        Ok(rate) if rate > 0.25 && rate < 1.0 => Ok("0.25".to_owned()),
        Ok(rate) if rate > 0.0 && rate < 1.0 => Ok(word.clone()),
        Ok(_) => {
            Err("Value for `bf-error-rate` must be in the range (0.000000, 1.000000)".to_owned())
        }
        Err(_) => Err("Invalid value for `bf-error-rate`".to_owned()),
    }
}

/// Parses `save`. Statements in a file accumulate; `""` clears them.
pub(super) fn save(words: &[String], previous: &str) -> Result<String, String> {
    let wrong = || Err("Invalid save parameters".to_owned());
    if words.iter().all(String::is_empty) {
        return Ok(String::new());
    }
    let (pairs, []) = words.as_chunks::<2>() else {
        return wrong();
    };
    let mut text: Vec<String> = previous.split_whitespace().map(str::to_owned).collect();
    for [seconds, changes] in pairs {
        match (seconds.parse::<i64>(), changes.parse::<i64>()) {
            (Ok(seconds @ 1..), Ok(changes @ 0..)) => {
                text.extend([seconds.to_string(), changes.to_string()])
            }
            _ => return wrong(),
        }
    }
    Ok(text.join(" "))
}

/// Parses `client-output-buffer-limit`. Client classes that `words` does not name keep their limits from `previous`.
pub(super) fn output_limits(words: &[String], previous: &str) -> Result<String, String> {
    let (groups, []) = words.as_chunks::<4>() else {
        return Err("Wrong number of arguments in buffer limit configuration.".to_owned());
    };
    let mut text: Vec<String> = previous.split_whitespace().map(str::to_owned).collect();
    for [class, hard, soft, seconds] in groups {
        let class = match class.to_ascii_lowercase().as_str() {
            "replica" => "slave".to_owned(),
            class @ ("normal" | "slave" | "pubsub") => class.to_owned(),
            _ => {
                return Err("Invalid client class specified in buffer limit configuration.".into());
            }
        };
        let sizes = value::bytes(hard).zip(value::bytes(soft));
        let (Some((hard, soft)), Ok(seconds)) = (sizes, seconds.parse::<u32>()) else {
            return Err(
                "Error in hard, soft or soft_seconds setting in buffer limit configuration.".into(),
            );
        };
        let limits = [
            class.clone(),
            hard.to_string(),
            soft.to_string(),
            seconds.to_string(),
        ];
        let mut known = text.as_chunks_mut::<4>().0.iter_mut();
        match known.find(|group| group.first() == Some(&class)) {
            Some(group) => group.clone_from_slice(&limits),
            None => text.extend(limits),
        }
    }
    Ok(text.join(" "))
}

/// The largest allowed R or W, equal to the maximum replication factor.
const MAX_QUORUM: u8 = 16;

/// Parses a list whose entries have `N` words, and merges them into the `previous` list. `read` returns an entry's key, and its
/// canonical text unless it removes that key. An empty value removes all entries.
fn entries<const N: usize, K: Ord>(
    (words, previous): (&[String], &str),
    shape: &str,
    read: impl Fn(&[String; N]) -> Result<(K, Option<String>), String>,
) -> Result<String, String> {
    if words.iter().all(String::is_empty) {
        return Ok(String::new());
    }
    let previous: Vec<String> = previous.split_whitespace().map(str::to_owned).collect();
    let (known, _) = previous.as_chunks::<N>();
    let (given, []) = words.as_chunks::<N>() else {
        return Err(shape.to_owned());
    };
    let mut all = BTreeMap::new();
    for entry in known.iter().chain(given) {
        let (key, text) = read(entry)?;
        all.insert(key, text);
    }
    Ok(Vec::from_iter(all.into_values().flatten()).join(" "))
}

/// Parses the `database R W` triples of `database-quorum`.
pub(super) fn database_quorums(words: &[String], previous: &str) -> Result<String, String> {
    let shape = "Each database takes three numbers: database, R, W";
    entries((words, previous), shape, |entry| {
        let (db, (read, write)) = database_quorum(entry)?;
        Ok((db, Some(format!("{db} {read} {write}"))))
    })
}

/// Parses the `database size policy` triples of `database-max-data`.
pub(super) fn database_limits(words: &[String], previous: &str) -> Result<String, String> {
    let shape = "Each database takes three words: database, size, policy";
    entries((words, previous), shape, |[db, size, policy]| {
        let Ok(db) = db.parse::<u8>() else {
            return Err(format!("'{db}' is not a database: specify 0 to 255"));
        };
        let size = value::read_bytes_or_percent(size)?;
        match (policy.eq_ignore_ascii_case("default"), size.as_str()) {
            (true, "0") => Ok((db, None)),
            (true, _) => Err(format!(
                "The limit of database {db} needs a policy, such as noeviction"
            )),
            (false, _) => {
                let policy = value::choose(redis::EVICTION, policy)?;
                Ok((db, Some(format!("{db} {size} {policy}"))))
            }
        }
    })
}

/// Parses the `user rate` pairs of `user-rate`.
pub(super) fn user_rates(words: &[String], previous: &str) -> Result<String, String> {
    let shape = "Each user takes two words: name, commands per second";
    entries((words, previous), shape, |[user, rate]| {
        if user.is_empty() || user.contains(|it: char| it.is_whitespace() || it == '\0') {
            return Err("Usernames can't contain spaces or null characters".to_owned());
        }
        let Ok(rate) = rate.parse::<u32>() else {
            return Err(format!("'{rate}' is not a number of commands per second"));
        };
        Ok((user.clone(), (rate > 0).then(|| format!("{user} {rate}"))))
    })
}

fn database_quorum([db, read, write]: &[String; 3]) -> Result<(u8, (u8, u8)), String> {
    let number = |text: &str| text.parse::<u8>().ok();
    let quorum = |text: &str| number(text).filter(|n| (1..=MAX_QUORUM).contains(n));
    match (number(db), quorum(read), quorum(write)) {
        (None, ..) => Err(format!(
            "'{db}' is not a database: databases with quorums of their own are 0 to 255"
        )),
        (Some(db), Some(read), Some(write)) => Ok((db, (read, write))),
        _ => Err(format!(
            "R and W of database {db} must be between 1 and {MAX_QUORUM}"
        )),
    }
}

/// Parses `strict-databases` or `sloppy-databases` into a sorted list or `all`. Each statement replaces the list; `""` clears it.
pub(super) fn databases(words: &[String], _previous: &str) -> Result<String, String> {
    if matches!(words, [word] if word.eq_ignore_ascii_case("all")) {
        return Ok("all".to_owned());
    }
    let number = |word: &str| {
        word.parse::<u8>()
            .map_err(|_| format!("'{word}' is not a database: specify 0 to 255, or all"))
    };
    let databases: BTreeSet<u8> = non_empty(words).map(number).collect::<Result<_, _>>()?;
    Ok(Vec::from_iter(databases.iter().map(u8::to_string)).join(" "))
}

/// `cluster-announce-hostname`: letters, digits, hyphens and dots.
pub(super) fn host_name(words: &[String], _previous: &str) -> Result<String, String> {
    let name = words.join(" ");
    if name.len() >= 256 {
        return Err("Hostnames must be less than 256 characters".to_owned());
    }
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
    if !name.chars().all(is_allowed) {
        return Err("Hostnames may only contain alphanumeric characters, hyphens or dots".into());
    }
    Ok(name)
}

/// Parses `oom-score-adj-values`: three integers from -2000 to 2000.
pub(super) fn oom_scores(words: &[String], _previous: &str) -> Result<String, String> {
    if words.len() != 3 {
        return Err("wrong number of arguments".to_owned());
    }
    let is_score = |word: &String| matches!(word.parse::<i64>(), Ok(-2000..=2000));
    if !words.iter().all(is_score) {
        return Err(
            "Invalid oom-score-adj-values, elements must be between -2000 and 2000.".into(),
        );
    }
    Ok(words.join(" "))
}

/// Parses `latency-tracking-info-percentiles`: numbers from 0 to 100, or `""` for none.
pub(super) fn percentiles(words: &[String], _previous: &str) -> Result<String, String> {
    let mut text = Vec::new();
    for word in non_empty(words) {
        match word.parse::<f64>() {
            Ok(percentile) if (0.0..=100.0).contains(&percentile) => {
                text.push(percentile.to_string())
            }
            Ok(_) => {
                return Err(
                    "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]"
                        .to_owned(),
                );
            }
            Err(_) => return Err("Invalid latency-tracking-info-percentiles parameters".to_owned()),
        }
    }
    Ok(text.join(" "))
}

/// Parses `notify-keyspace-events`, and returns its flags in Redis' order, with `A` for all of `g$lshzxetd`. Redis omits `n` when
/// it prints `A`. Here `n` is kept, because this text is also the stored value and the flag would be lost.
pub(super) fn keyspace_events(words: &[String], _previous: &str) -> Result<String, String> {
    const ALL: &str = "g$lshzxetd";
    let [word] = words else {
        return Err("wrong number of arguments".to_owned());
    };
    let is_known = |class: char| "AKEmnSTIV".contains(class) || ALL.contains(class);
    if !word.chars().all(is_known) {
        return Err("Invalid event class character. Use 'Ag$lshzxeKEtmdnSTIV'.".to_owned());
    }
    let given = |classes: &str| classes.replace(|class: char| !word.contains(class), "");
    let all = word.contains('A') || given(ALL) == ALL;
    let events = if all { "A".to_owned() } else { given(ALL) };
    Ok(events + &given("nKEmSTIV"))
}

/// `replicaof`: a host and a port; `no one` means none.
pub(super) fn replica_of(words: &[String], _previous: &str) -> Result<String, String> {
    let [host, port] = words else {
        return Err("wrong number of arguments".to_owned());
    };
    if host.eq_ignore_ascii_case("no") && port.eq_ignore_ascii_case("one") {
        return Ok(String::new());
    }
    let port = port.parse::<u16>().map_err(|_| "Invalid master port")?;
    Ok(format!("{host} {port}"))
}

/// Parses `sentinel-master-name`. Commas and whitespace separate names, because a name that contained them would break the format
/// of events and `INFO`.
pub(super) fn master_names(words: &[String], _previous: &str) -> Result<String, String> {
    let is_separator = |letter: char| letter == ',' || letter.is_whitespace();
    let names = words.iter().flat_map(|word| word.split(is_separator));
    let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    Ok(names.join(" "))
}

fn non_empty(words: &[String]) -> impl Iterator<Item = &str> {
    words.iter().map(String::as_str).filter(|it| !it.is_empty())
}

/// Parses `host`, `host:port`, `[v6]` or `[v6]:port`, adding the default peer port if none is given.
fn with_port(address: &str) -> Result<String, String> {
    let wrong = || {
        format!("'{address}' is not host:port, the address and peer port of a node of the cluster")
    };
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse().map_err(|_| wrong())?),
        _ => (address, super::typed::DEFAULT_PEER_PORT),
    };
    let in_brackets = host.starts_with('[') && host.ends_with(']');
    if port == 0 || host.is_empty() || (!in_brackets && host.contains([':', '[', ']'])) {
        return Err(wrong());
    }
    Ok(format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(read: WordsParser, line: &str, previous: &str) -> Result<String, String> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        read(&words, previous)
    }

    #[test]
    fn join_addresses_accumulate_and_get_the_default_peer_port() {
        assert_eq!(run(join, "a:1", "").as_deref(), Ok("a:1"));
        assert_eq!(
            run(join, "b,c:2 [::1]:3", "a:1").as_deref(),
            Ok("a:1 b:16379 c:2 [::1]:3")
        );
        assert_eq!(run(join, "a:1", "a:1").as_deref(), Ok("a:1"));
        for wrong in [":1", "a:", "a:x", "a:70000", "a:0", "::1", "a]b:1"] {
            assert!(run(join, wrong, "").is_err(), "{wrong}");
        }
    }

    #[test]
    fn save_directives_accumulate_and_an_empty_value_clears_them() {
        assert_eq!(
            run(save, "300 100", "3600 1").as_deref(),
            Ok("3600 1 300 100")
        );
        assert_eq!(run(save, "", "3600 1").as_deref(), Ok(""));
        for wrong in ["1", "0 1", "1 -1", "a b"] {
            assert_eq!(
                run(save, wrong, ""),
                Err("Invalid save parameters".to_owned()),
                "{wrong}"
            );
        }
    }

    #[test]
    fn setting_output_buffer_limits_leaves_unlisted_client_classes_unchanged() {
        let default = "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60";
        let expected = "normal 1024 0 5 slave 1 2 3 pubsub 33554432 8388608 60";
        assert_eq!(
            run(output_limits, "normal 1kb 0 5 Replica 1 2 3", default).as_deref(),
            Ok(expected)
        );
        for wrong in [
            "normal 1 2",
            "master 1 2 3",
            "normal x 2 3",
            "normal 1 2 -3",
        ] {
            assert!(run(output_limits, wrong, default).is_err(), "{wrong}");
        }
    }

    #[test]
    fn database_quorum_overrides_only_the_listed_databases() {
        assert_eq!(
            run(database_quorums, "5 2 2 0 1 3", "").as_deref(),
            Ok("0 1 3 5 2 2")
        );
        assert_eq!(
            run(database_quorums, "5 1 3", "0 1 3 5 2 2").as_deref(),
            Ok("0 1 3 5 1 3")
        );
        assert_eq!(
            run(database_quorums, "1 1 1 1 3 3", "").as_deref(),
            Ok("1 3 3"),
            "the later one stands"
        );
        assert_eq!(run(database_quorums, "", "0 1 3").as_deref(), Ok(""));
        assert_eq!(database_quorums(&[], "0 1 3").as_deref(), Ok(""));
        for wrong in [
            "0", "0 1", "0 1 3 5", "256 1 1", "-1 1 1", "x 1 1", "0 0 1", "0 1 0", "0 17 1",
            "0 1 x", "0  1",
        ] {
            assert!(run(database_quorums, wrong, "0 1 3").is_err(), "{wrong}");
        }
    }

    #[test]
    fn database_limits_and_user_rates_merge_into_their_lists_and_can_be_removed() {
        let limits = |line| run(database_limits, line, "2 1024 noeviction");
        let both = "1 2147483648 allkeys-lru 2 1024 noeviction";
        assert_eq!(limits("1 2GB AllKeys-LRU").as_deref(), Ok(both));
        assert_eq!(
            limits("2 5% volatile-ttl").as_deref(),
            Ok("2 5% volatile-ttl")
        );
        assert_eq!(limits("2 0 default").as_deref(), Ok(""));
        for wrong in [
            "1",
            "1 2gb",
            "256 1 noeviction",
            "1 x noeviction",
            "1 1 lru",
            "1 1 default",
        ] {
            assert!(limits(wrong).is_err(), "{wrong}");
        }

        let rates = |line| run(user_rates, line, "web 100");
        assert_eq!(rates("batch 7").as_deref(), Ok("batch 7 web 100"));
        assert_eq!(rates("web 0 Web 5").as_deref(), Ok("Web 5"));
        for wrong in ["web", "web -1", "web 1.5", "web 10k", "a\tb 1", " 1"] {
            assert!(rates(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn keyspace_event_classes_print_in_redis_order() {
        let cases = [
            ("KEA", "AKE"),
            ("Elg", "glE"),
            ("", ""),
            ("g$lshzxetdKE", "AKE"),
            ("Kmn", "nKm"),
            ("AmK", "AKm"),
            ("KEAn", "AnKE"),
        ];
        for (given, printed) in cases {
            assert_eq!(
                run(keyspace_events, given, "").as_deref(),
                Ok(printed),
                "{given}"
            );
        }
        assert!(run(keyspace_events, "KEy", "").is_err());
    }

    #[test]
    fn percentiles_oom_scores_and_replicaof_are_validated() {
        assert_eq!(
            run(percentiles, "50 99.90 100", "").as_deref(),
            Ok("50 99.9 100")
        );
        assert_eq!(run(percentiles, "", "50").as_deref(), Ok(""));
        assert!(run(percentiles, "101", "").is_err());
        assert!(run(percentiles, "NaN", "").is_err());
        assert_eq!(run(oom_scores, "0 200 800", "").as_deref(), Ok("0 200 800"));
        assert!(run(oom_scores, "0 200 2001", "").is_err());
        assert_eq!(run(replica_of, "NO ONE", "h 1").as_deref(), Ok(""));
        assert_eq!(run(replica_of, "h 6379", "").as_deref(), Ok("h 6379"));
        assert!(run(replica_of, "h 70000", "").is_err());
    }
}
