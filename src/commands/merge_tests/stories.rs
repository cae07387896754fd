//! Single histories, written as `before | one side | then the other | after the merge | its replies`.

use super::*;

fn check(stories: &[&str]) {
    for story in stories {
        let parts = Vec::from_iter(story.split('|').map(str::trim));
        for (cut, one) in CUTS.into_iter().flat_map(|cut| [(cut, 0), (cut, 1)]) {
            let mut pair = Pair::new();
            pair.run(0, parts[0]);
            pair.cut(cut);
            pair.run(one, parts[1]);
            pair.run(one, "SLEEP 1");
            pair.run(1 - one, parts[2]);
            pair.heal();
            assert_eq!(pair.run(0, parts[3]), parts[4]);
        }
    }
}

#[test]
fn a_passed_deadline_does_not_apply_to_what_outlived_it() {
    check(&[
        "| INCR k; EXPIRE k 1; SLEEP 3000 | INCRBY k 100 | TTL k; INCR k; INCR k; GET k | -1; 101; 102; 102",
        "| INCR k; EXPIRE k 1; SLEEP 3000 | INCRBY k 100 | EXPIRE k 9; GET k | 1; 100",
        "| SET k 1 EX 1; SLEEP 3000 | INCR k; EXPIRE k 9 | TTL k; SLEEP 9000; GET k | 9; Nil",
        "SET k a | EXPIRE k 1; SLEEP 3000 | APPEND k b | TTL k; APPEND k c; GET k | -1; 3; abc",
        "| SADD k a; EXPIRE k 1; SLEEP 3000 | SADD k b | TTL k; EXPIRE k 9; SMEMBERS k | -1; 1; b",
        "| HSETEX k EX 1 FIELDS 1 f 1; SLEEP 3000 | HINCRBY k f 5 | HINCRBY k f 1; HGET k f | 6; 6",
        "ZINCRBY k 3 m | EXPIRE k 1; SLEEP 3000 | ZADD k 1 n | ZREM k n; EXISTS k | 1; 0",
        "ZADD k 3 m | EXPIRE k 1; SLEEP 3000 | ZINCRBY k 1 m | ZRANGE k 0 0 WITHSCORES; ZINCRBY k 1 m | m 1; 2",
    ]);
}

#[test]
fn a_flush_leaves_only_concurrent_increments() {
    check(&[
        "INCRBY k 100 | FLUSHDB | INCR k | GET k | 1",
        "INCRBY k 100 | DEL k; FLUSHDB; FLUSHDB | INCR k | GET k | 1",
        "INCRBYFLOAT k 100 | FLUSHDB | INCRBYFLOAT k 0.5 | GET k | 0.5",
        "HINCRBY k f 100 | FLUSHDB | HINCRBY k f 1 | HGET k f | 1",
        "ZINCRBY k 100 m | FLUSHDB | ZINCRBY k 1 m | ZSCORE k m | 1",
    ]);
}

#[test]
fn a_write_that_survives_a_removal_keeps_its_expiry() {
    check(&[
        "INCR k; EXPIRE k 600 | DEL k | INCR k | INCR k; TTL k | 2; 600",
        "SET k 0 EX 600 | DEL k | INCR k | TTL k | 600",
        "SET k 0 EX 600; INCR k | DEL k | INCR k | TTL k | 600",
        "SET k a; EXPIRE k 600 | DEL k | APPEND k b | TTL k | 600",
        "SET k a EX 5; PERSIST k | DEL k | APPEND k b | TTL k | -1",
        "SADD k a; EXPIRE k 600 | SREM k a | SADD k b | TTL k | 600",
        "HINCRBY k f 1; HEXPIRE k 600 FIELDS 1 f | HDEL k f | HINCRBY k f 1 | HTTL k FIELDS 1 f | 600",
        "HINCRBY k f 1; HEXPIRE k 600 FIELDS 1 f | DEL k | HINCRBY k f 1 | HTTL k FIELDS 1 f | 600",
    ]);
}

#[test]
fn a_kept_expiry_yields_to_one_that_a_client_chose() {
    check(&[
        "INCR k; EXPIRE k 600 | EXPIRE k 5 | INCR k | TTL k | 5",
        "SADD k a; EXPIRE k 600 | PERSIST k | SADD k b | TTL k | -1",
        "INCR k; EXPIRE k 600 | SET k 5 | INCR k | TTL k | -1",
        "SET k 0 EX 600; INCR k | DEL k | PERSIST k; INCR k | TTL k | -1",
        "SADD k a; EXPIRE k 600 | DEL k | DEL k; SADD k b | TTL k | -1",
        "INCR k; EXPIRE k 600 | DEL k | | INCR k; TTL k | 1; -1",
    ]);
}

#[test]
fn a_key_that_was_created_anew_does_not_expire_with_its_predecessor() {
    check(&[
        "SADD k a; EXPIRE k 6 | DEL k; SADD k c | SADD k b | SLEEP 9000; SCARD k; TTL k | 2; -1",
        "RPUSH k a; EXPIRE k 6 | LPOP k; RPUSH k c | RPUSH k b | SLEEP 9000; LLEN k | 2",
        "INCR k; EXPIRE k 6 | DEL k; INCRBY k 5 | INCR k | SLEEP 9000; GET k | 6",
        "SET k 0 EX 6 | FLUSHDB; INCRBYFLOAT k 0.5 | INCR k | SLEEP 9000; GET k | 1.5",
        "HSETEX k EX 6 FIELDS 1 f 1 | HDEL k f; HINCRBY k f 5 | HINCRBY k f 1 | SLEEP 9000; HGET k f | 6",
        "INCR k; EXPIRE k 6 | DEL k; INCR k; EXPIRE k 60 | INCR k | TTL k | 60",
    ]);
}

#[test]
fn increments_by_floats_and_integers_add_up() {
    check(&[
        "SET k 10 | INCRBY k 5 | INCRBYFLOAT k 0.5 | GET k; INCRBYFLOAT k 0.5; INCR k | 15.5; 16; 17",
        "HSET k f 10 | HINCRBYFLOAT k f 5 | HINCRBYFLOAT k f 0.5 | HGET k f | 15.5",
        "SET k 1e1 | INCREX k BYFLOAT 0.1 | INCRBYFLOAT k 0.2 | GET k | 10.3",
        "| SET k 1.5 | INCR k | GET k | 2.5",
        "| SET k word | INCRBYFLOAT k 0.5 | GET k | word",
    ]);
}

#[test]
fn json_documents_are_not_mixed() {
    check(&[
        "| JSON.SET k $ [1,2,3] | JSON.SET k $ [9] | JSON.GET k; JSON.ARRAPPEND k . 8; JSON.GET k | [9]; 2; [9,8]",
        "| JSON.SET k $ [1,2,3] | JSON.SET k $ [9] | RENAME k j; JSON.GET j | OK; [9]",
        "| JSON.SET i $ [1,2,3]; RENAME i k | JSON.SET j $ [9]; RENAME j k | JSON.GET k | [9]",
    ]);
}

#[test]
fn an_entry_that_both_sides_copied_is_shown_once() {
    check(&["XADD k 4-1 f v | COPY k j | RENAME k j | XRANGE j - + | 4-1 f v"]);
}

#[test]
fn a_stream_that_a_group_has_kept_alive_outlasts_the_group() {
    check(&[
        "XADD k 1-1 f v | DEL k | XGROUP CREATE k g 0 | XGROUP DESTROY k g; TYPE k | 1; stream",
    ]);
}

#[test]
fn keepttl_keeps_the_expiry_of_the_type_that_is_shown() {
    check(&["| SET k 1 EX 5 | HSET k f 1 | TTL k; SET k 2 KEEPTTL; TTL k | -1; OK; -1"]);
}
