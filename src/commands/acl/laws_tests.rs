//! Tests of ACL properties that hold for all users and commands.

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::select;

use super::{DenialReason, PasswordHash, User, UserRecord, Users, categories};
use crate::core::spec::{Group, Keys};
use crate::testing::args;
use crate::{Call, by_full_name, everything, resolve};
use redynamo_base::codec::Reader;
use redynamo_base::id::Db;

const RULES: &str = "on off nopass resetpass >a >b <a ~* ~a* ~ab* %R~a* %W~a* %R~* %W~* ~b) resetkeys &* &a* &b resetchannels \
    db=0 db=0,1 db=1 alldbs resetdbs +@all -@all +@read -@write +@write +@slow -@admin +@dynamo +get -get +set -set +config \
    -config +config|get -config|set +select|1 +select|0 +select -select +debug|sleep -debug +dynamo.get -dynamo|get -dynamo \
    +publish -migrate (+get_~b*) (+@all_~a*_db=1) clearselectors";
const CALLS: [&str; 16] = [
    "GET a",
    "GET ab",
    "GET b",
    "SET a 1",
    "SET a 1 GET",
    "MSET a 1 b 2",
    "CONFIG GET x",
    "CONFIG SET x y",
    "SELECT 0",
    "SELECT 1",
    "DEBUG SLEEP 0",
    "DYNAMO GET a",
    "DYNAMO.GET a",
    "PUBLISH a m",
    "PUBLISH b m",
    "FLUSHALL",
];

fn rules() -> impl Strategy<Value = Vec<Bytes>> {
    let all: Vec<Bytes> = RULES
        .split_whitespace()
        .map(|rule| rule.replace('_', " ").into())
        .collect();
    proptest::collection::vec(select(all), 0..12)
}

/// Applies `rules` to a user, skipping invalid rules.
fn changed(user: Option<&User>, rules: &[Bytes]) -> User {
    let user = user.cloned().unwrap_or_else(|| User::new(false));
    rules.chunks(1).fold(user, |user, rule| {
        user.clone().with(rule, false).unwrap_or(user)
    })
}

fn user(rules: &str) -> User {
    User::new(false).with(&args(rules), false).unwrap()
}

fn refusal(user: &User, line: &str, db: u8) -> Option<DenialReason> {
    let args = args(line);
    user.check(
        &Call {
            spec: resolve(&args).unwrap(),
            args: &args,
        },
        Db(db),
    )
    .err()
    .map(|denial| denial.reason)
}

/// Returns a bit mask of the sample commands and logins that the user is permitted.
fn rights(user: &User) -> u64 {
    let calls = CALLS
        .iter()
        .flat_map(|line| [0, 1].map(|db| refusal(user, line, db).is_none()));
    let logins = [b"a", b"b", b"c"].map(|password| user.has_password(&PasswordHash::of(password)));
    calls
        .chain(logins)
        .chain([user.is_enabled()])
        .fold(1, |bits, may| bits << 1 | u64::from(may))
}

proptest! {
    #[test]
    fn user_encoding_round_trips(rules in rules()) {
        let user = changed(None, &rules);
        let read = User::decode(&user.encode()).unwrap();
        prop_assert_eq!((rights(&read), read.encode()), (rights(&user), user.encode()));
    }

    #[test]
    fn user_intersection_grants_only_rights_that_both_users_have(base in rules(), one in rules(), other in rules()) {
        let base = changed(None, &base);
        let (one, other) = (changed(Some(&base), &one), changed(Some(&base), &other));
        let both = one.intersection(&other);
        prop_assert_eq!(rights(&both) & !(rights(&one) & rights(&other)), 0);
        prop_assert_eq!(rights(&User::decode(&both.encode()).unwrap()), rights(&both));
        prop_assert_eq!(one.intersection(&one), one);
    }

    /// Compares three nodes' ACL users with a causal model, while their updates are delayed, duplicated and reordered.
    #[test]
    fn replicated_users_converge_and_never_regain_revoked_rights(
        steps in proptest::collection::vec((0..3usize, 0..6u8, any::<usize>(), rules()), 1..25),
    ) {
        let nodes = [1, 2, 3].map(|actor| Users::new(actor, None));
        let held = |node: &Users| node.get(b"u").map_or(0, |(user, _)| rights(&user));
        let mut writes: Vec<(u64, u32)> = Vec::new();
        let mut seen = [0u32; 3];
        let mut sent: Vec<(Vec<UserRecord>, u32)> = vec![(Vec::new(), 0)];
        for (at, what, pick, rules) in steps {
            let wrote = match what {
                0 => nodes[at].remove(b"u"),
                1 | 2 => nodes[at].update(b"u", |user| Ok::<_, ()>(changed(user, &rules))).is_ok(),
                _ => {
                    let (records, theirs) = &sent[pick % sent.len()];
                    nodes[at].merge(records);
                    seen[at] |= theirs;
                    false
                }
            };
            if wrote {
                writes.push((held(&nodes[at]), seen[at]));
                seen[at] |= 1 << (writes.len() - 1);
            }
            let wire = |record: &UserRecord| UserRecord::read(&mut Reader::new(record.encode().into())).unwrap();
            sent.push((nodes[at].records().iter().map(wire).collect(), seen[at]));
            let among = |set: u32| writes.iter().enumerate().filter(move |(at, _)| set >> at & 1 == 1).map(|(_, write)| write);
            let replaced = among(seen[at]).fold(0, |all, (_, past)| all | past);
            match among(seen[at] & !replaced).map(|(rights, _)| *rights).collect::<Vec<_>>()[..] {
                [only] => prop_assert_eq!(held(&nodes[at]), only),
                ref siblings => prop_assert!(siblings.iter().all(|rights| held(&nodes[at]) & !rights == 0)),
            }
        }
        let all: Vec<UserRecord> = nodes.iter().flat_map(Users::records).collect();
        for node in &nodes {
            node.merge(&all);
            prop_assert_eq!((node.digest(), node.get(b"u")), (nodes[0].digest(), nodes[0].get(b"u")));
        }
    }

    #[test]
    fn acl_key_patterns_agree_with_glob_matching(front in "a{0,10}", rest in r"[ab*?\\]{0,3}\*?", end in r"[ab\x00]{1,3}") {
        let (pattern, key) = (format!("{front}{rest}"), format!("{front}{end}"));
        let fits = redynamo_base::glob::matches(pattern.as_bytes(), key.as_bytes());
        for command in ["GET", "MGET"] {
            prop_assert_eq!(refusal(&user(&format!("+@all ~{pattern}")), &format!("{command} {key}"), 0).is_none(), fits);
        }
    }

    #[test]
    fn arbitrary_rules_are_rejected_or_round_trip(rule in r#"[-+~%&(>#!<]?(db=|@|R|W|~|\||get|config|[ ()"'\\*\[,0-9\n\x00é]){0,8}"#) {
        let _ = User::decode(rule.as_bytes());
        if let Ok(user) = User::new(false).with(&[rule.into()], false) {
            prop_assert_eq!(rights(&User::decode(&user.encode()).unwrap()), rights(&user));
        }
    }
}

#[test]
fn concurrent_revocations_both_apply_and_keep_other_rights() {
    let both = user("on >a ~a* ~b* +@all -set").intersection(&user("on >a ~a* +@all -config|set"));
    assert_eq!(both, user("on >a ~a* +@all -set -config|set"));
}

#[test]
fn every_command_with_keys_requires_a_matching_acl_key_pattern() {
    let keyless = user("+@all &*");
    for spec in
        everything().filter(|spec| spec.group != Group::PubSub && spec.group != Group::Cluster)
    {
        let names_keys = spec.syntax.split([' ', '[', ']']).any(|word| word == "key");
        assert!(
            !names_keys || spec.container == "DEBUG" || !matches!(spec.keys, Keys::None),
            "{}",
            spec.full_name()
        );
        let args = vec![Bytes::from("1"); usize::from(spec.arity.unsigned_abs()) + 2];
        if !spec.keys.positions(&args).is_empty() {
            assert!(
                keyless.check(&Call { spec, args: &args }, Db(0)).is_err(),
                "{}",
                spec.full_name()
            );
        }
    }
}

#[test]
fn command_prefixes_and_aliases_do_not_bypass_acl_checks() {
    let app = user("+@all -flushall -dynamo|put %R~a* db=0");
    for (line, reason) in [
        ("DYNAMO.WITH R 1 GET a", None),
        ("DYNAMO.WITH GET b", Some(DenialReason::Key)),
        ("DYNAMO TRACE SET a 1", Some(DenialReason::Key)),
        ("DYNAMO.WITH SELECT 1", Some(DenialReason::Database)),
        ("DYNAMO.WITH PUBLISH c m", Some(DenialReason::Channel)),
        (
            "DYNAMO.WITH SORT_RO a GET b*",
            Some(DenialReason::UnnamedKeys),
        ),
        ("DYNAMO.PUT a - 1", Some(DenialReason::Command)),
        ("DYNAMO.GET b", Some(DenialReason::Key)),
    ] {
        assert_eq!(refusal(&app, line, 0), reason, "{line}");
    }
}

#[test]
fn user_is_confined_to_its_permitted_databases() {
    let app = user("+@all ~* &* db=1,2");
    for line in [
        "GET k",
        "DBSIZE",
        "SCAN 0",
        "FLUSHDB",
        "WATCH k",
        "EVAL s 0",
        "DYNAMO.WHERE k",
    ] {
        assert_eq!(
            [0, 1].map(|db| refusal(&app, line, db)),
            [Some(DenialReason::Database), None],
            "{line}"
        );
    }
    for line in [
        "SELECT 0",
        "MOVE k 3",
        "COPY k l REPLACE DB 2 DB 3",
        "FLUSHALL",
    ] {
        assert_eq!(
            refusal(&app, line, 1),
            Some(DenialReason::Database),
            "{line}"
        );
    }
    for line in ["SELECT 2", "PING", "AUTH x", "PUBLISH c m", "MULTI"] {
        assert_eq!(refusal(&app, line, 0), None, "{line}");
    }
}

#[test]
fn dynamo_data_and_admin_commands_have_separate_categories() {
    let of = |name: &str| categories(by_full_name(format!("dynamo|{name}").as_bytes()).unwrap());
    for name in
        "join leave drain remove replace weight zone replicas layout backup restore sync hot slow"
            .split(' ')
    {
        assert_eq!(of(name), ["admin", "slow", "dangerous", "dynamo"], "{name}");
    }
    assert_eq!(
        [of("get")[0], of("where")[0], of("put")[0], of("del")[0]],
        ["read", "read", "write", "write"]
    );
}

#[test]
fn list_of_unimplemented_commands_names_no_implemented_command() {
    for name in include_str!("foreign.txt").split_whitespace() {
        assert!(by_full_name(name.as_bytes()).is_none(), "{name}");
    }
}
