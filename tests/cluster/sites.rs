//! Two linked clusters, 80 ms apart: one follows the other, and the home moves between them.

mod distance;

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use self::distance::Distance;
use super::archive::{assert_state, say_all, stages, state};
use super::backup::{fill, noise, seen, text};
use super::bucket::{fails, run, succeeds};
use super::certificates::Certificates;
use super::downgrade::run_downgrade;
use super::process::{Cluster, Node, eventually};
use super::sentinel::{MASTER, REPLICA, add_sentinel_ports, data_port, master, port_of, roles};
use super::wire::{Value, Wire, request};

const WORDS: [&str; 2] = ["--partitions", "16"];

struct Sites {
    east: Cluster,
    west: Cluster,
    distance: Distance,
}

impl Sites {
    fn unlinked(east: usize, west: usize) -> Sites {
        let [east, west] =
            [east, west].map(|count| Cluster::placed(count, &WORDS, add_sentinel_ports));
        Sites {
            east,
            west,
            distance: Distance::default(),
        }
    }

    /// Makes west follow east.
    fn link(&mut self) {
        let [east, west] =
            [&self.east, &self.west].map(|it| self.distance.addresses_of(&it.ports()));
        succeeds(&self.west.nodes[0], &format!("link add {east} back {west}"));
        self.await_following();
    }

    fn linked(east: usize, west: usize) -> Sites {
        let mut sites = Sites::unlinked(east, west);
        sites.link();
        sites
    }

    fn await_following(&self) {
        for node in self.east.nodes.iter().chain(&self.west.nodes) {
            await_link(node, "state", "following");
        }
    }
}

fn await_link(node: &Node, field: &str, value: &str) {
    eventually(&format!("the {field} of the link is {value}"), || {
        let status = node.wire().say("DYNAMO.LINK");
        status != Value::Nil && *status.field(field) == value.into()
    });
}

/// Waits until `follower` has all that was written at `home`.
fn catch_up(home: &Node, follower: &Node) {
    let (mut home, mut follower) = (home.wire(), follower.wire());
    home.say("SELECT 15");
    follower.say("SELECT 15");
    let mark = format!("{:?}", Instant::now());
    eventually("the home accepts writes", || {
        !home.call(&["SET", "mark", &mark]).is_error()
    });
    eventually("the mark has arrived", || {
        follower.say("GET mark") == mark.as_str().into()
    });
}

fn received_bytes(site: &Cluster) -> u64 {
    let nodes = site.nodes.iter();
    nodes
        .map(|it| it.wire().say("DYNAMO.LINK").field("received-bytes").int() as u64)
        .sum()
}

#[test]
fn a_follower_has_each_state_of_the_home_whichever_site_that_is() {
    for (east, west) in [(1, 1), (3, 1), (1, 3), (5, 4)] {
        let mut sites = Sites::unlinked(east, west);
        fill(&mut sites.east.nodes[0].wire());
        sites.link();
        let (mut home, mut follower) = (&sites.east.nodes[0], &sites.west.nodes[west - 1]);
        assert_eq!(seen(&mut follower.wire()), seen(&mut home.wire()));
        say_all(home, &["DEL siblings"]);
        for stage in stages() {
            let mut wire = home.wire();
            for line in stage {
                let reply = wire.call(&Vec::from_iter(line.split(' ')));
                assert!(!reply.is_error(), "{line:.50}: {reply:?}");
            }
            catch_up(home, follower);
            assert_state(follower, &state(home));
            succeeds(follower, "link home");
            (home, follower) = (follower, home);
            sites.await_following();
        }
    }
}

#[test]
fn a_follower_refuses_writes_and_has_the_functions_indexes_and_expiry_of_the_home() {
    let sites = Sites::linked(3, 3);
    let (home, follower) = (&sites.east.nodes[1], &sites.west.nodes[1]);
    let code = "#!lua name=lib\nredis.register_function{function_name='one', callback=function() return 1 end, flags={'no-writes'}}";
    assert_eq!(home.wire().call(&["FUNCTION", "LOAD", code]), "lib".into());
    say_all(
        home,
        &[
            "FT.CREATE people PREFIX 1 p: SCHEMA name TAG",
            "HSET p:1 name ada",
            "RPUSH jobs a",
            "SET cart eggs",
        ],
    );
    catch_up(home, follower);
    let mut wire = follower.wire();
    eventually("the function and the index serve", || {
        let found = wire.say("FT.SEARCH people @name:{ada}");
        wire.say("FCALL_RO one 0") == Value::Int(1) && !found.is_error() && found.items().len() == 3
    });
    let before = state(follower);
    let script = "return redis.call('del','cart')";
    for words in [
        "SET a b",
        "BLPOP jobs 1",
        "FLUSHALL",
        "SWAPDB 0 1",
        "DYNAMO.PUT a - b",
        "FUNCTION FLUSH",
        "FT.DROPINDEX people",
        "GETEX cart EX 1",
    ] {
        let reply = wire.say(words);
        assert!(
            reply.is_error() && reply.error().starts_with("READONLY"),
            "{words}: {reply:?}"
        );
    }
    assert!(
        wire.call(&["EVAL", script, "0"])
            .error()
            .starts_with("READONLY")
    );
    assert_eq!(
        wire.call(&["EVAL", &script.replace("del", "get"), "0"]),
        "eggs".into()
    );
    assert_state(follower, &before);
    assert_eq!(
        (roles(&mut wire), roles(&mut home.wire())),
        (REPLICA.map(String::from), MASTER.map(String::from))
    );
    assert!(
        wire.say("INFO replication")
            .text()
            .contains("slave_read_only:1")
    );
    let status = text(&run(follower, "status").stdout);
    assert!(
        status.contains("a follower of") && status.contains("writes go to the other site"),
        "{status}"
    );
    assert_eq!(follower.figure("redynamo_link_follower"), 1);

    // A login that the home extends while the link is cut is hidden at the follower, and returns.
    say_all(home, &["HSET login user ada", "PEXPIRE login 3000"]);
    catch_up(home, follower);
    sites.distance.set_cut(true);
    say_all(
        home,
        &["PERSIST login", "FT.DROPINDEX people", "FUNCTION FLUSH"],
    );
    eventually("the login has expired", || {
        wire.say("EXISTS login") == Value::Int(0)
    });
    await_link(home, "state", "cut");
    assert!(text(&run(home, "doctor").stdout).contains("finds the link to the other site cut"));
    sites.distance.set_cut(false);
    catch_up(home, follower);
    assert_eq!(wire.say("HGET login user"), "ada".into());
    eventually("the function and the index are gone", || {
        wire.say("FCALL_RO one 0").is_error() && wire.say("FT._LIST").items().is_empty()
    });
}

#[test]
fn a_link_that_cannot_work_is_refused_and_changes_nothing() {
    let (east, west) = (Cluster::of(1, &WORDS), Cluster::of(1, &WORDS));
    let (other, used) = (
        Cluster::of(1, &["--partitions", "32"]),
        Cluster::of(1, &WORDS),
    );
    let [east, west, other, used] = [&east, &west, &other, &used].map(|it| &it.nodes[0]);
    say_all(used, &["SET a b"]);
    let add = format!("link add 127.0.0.1:{}", east.port);
    fails(east, &add, "linked to itself");
    fails(other, &add, "same number of partitions");
    fails(used, &add, "has held data");
    fails(west, &format!("{add} user link password hush"), "WRONGPASS");
    fails(
        west,
        &format!("{add} back 127.0.0.1:{}", other.port),
        "check --back",
    );
    fails(
        west,
        &format!("link add 127.0.0.1:{}", east.admin_port),
        "does not answer",
    );
    fails(west, "link home", "has no link");
    for node in [east, west, other, used] {
        assert_eq!(node.wire().say("DYNAMO.LINK"), Value::Nil);
    }
    succeeds(west, &add);
    say_all(used, &["FLUSHALL"]);
    fails(
        &Cluster::of(1, &WORDS).nodes[0],
        &add,
        "linked to another site already",
    );
    fails(west, "link merge", "only the home can merge");
    say_all(east, &["SET cart eggs"]);
    catch_up(east, west);

    succeeds(west, "link remove");
    eventually("the home has heard of it", || {
        east.wire().say("DYNAMO.LINK") == Value::Nil
    });
    say_all(west, &["APPEND cart +west"]);
    say_all(east, &["APPEND cart +east"]);
    assert_eq!(west.wire().say("GET cart"), "eggs+west".into());
}

#[test]
fn a_link_outlives_the_one_node_that_was_named() {
    let Sites { mut east, west, .. } = Sites::unlinked(3, 1);
    let follower = &west.nodes[0];
    succeeds(
        follower,
        &format!("link add 127.0.0.1:{}", east.nodes[0].port),
    );
    eventually("the follower knows all nodes of the home", || {
        follower
            .wire()
            .say("DYNAMO.LINK")
            .field("other-site")
            .text()
            .split(',')
            .count()
            == 3
    });
    east.nodes[0].kill();
    catch_up(&east.nodes[1], follower);
}

#[test]
fn a_merge_wakes_readers_and_invalidates_caches_and_watches() {
    let sites = Sites::linked(1, 3);
    let home = &sites.east.nodes[0];
    let [mut reader, mut cache, mut watcher] = [0, 1, 2].map(|at| sites.west.nodes[at].wire());
    let mut listener = sites.west.nodes[1].wire();
    let id = listener.say("CLIENT ID").int();
    listener.say("SUBSCRIBE __redis__:invalidate");
    cache.say(&format!("CLIENT TRACKING ON REDIRECT {id}"));
    cache.say("HGET user name");
    watcher.say("WATCH user");
    reader
        .send(&request(&["XREAD", "BLOCK", "0", "STREAMS", "feed", "0"]))
        .unwrap();
    say_all(home, &["HSET user name ada", "XADD feed 1-1 a b"]);
    assert_eq!(reader.read().unwrap().items()[0].items()[0], "feed".into());
    assert_eq!(listener.read().unwrap().items()[2].items(), ["user".into()]);
    assert_eq!(
        ["MULTI", "HLEN user", "EXEC"].map(|it| watcher.say(it))[2],
        Value::Nil
    );
}

#[test]
fn a_linked_directory_is_not_downgraded() {
    let mut sites = Sites::linked(1, 1);
    sites.east.nodes[0].terminate();
    let output = run_downgrade(&sites.east.nodes[0]);
    assert!(
        !output.status.success() && text(&output.stderr).contains("link"),
        "{output:?}"
    );
    sites.east.nodes[0].serve();
    sites.await_following();
}

#[test]
fn a_link_logs_in_over_tls_with_a_user_that_can_do_nothing_else() {
    let certificates = Certificates::new();
    let ports = std::sync::Mutex::new(Vec::new());
    let equip = |node: &mut Node| ports.lock().unwrap().push(certificates.equip(node));
    let [mut east, west] = [1, 1].map(|count| Cluster::placed(count, &WORDS, equip));
    for site in [&east, &west] {
        say_all(
            &site.nodes[0],
            &[
                "ACL SETUSER link on >hush +dynamo.site",
                "ACL SETUSER default -dynamo.site",
            ],
        );
    }
    let add = format!(
        "link add 127.0.0.1:{} user link password hush",
        ports.lock().unwrap()[0]
    );
    fails(&west.nodes[0], &add, "a TLS port needs 'tls'");
    fails(
        &west.nodes[0],
        &format!("link add 127.0.0.1:{}", east.nodes[0].port),
        "NOPERM",
    );
    succeeds(&west.nodes[0], &format!("{add} tls"));
    east.nodes[0].kill();
    east.nodes[0].serve();
    catch_up(&east.nodes[0], &west.nodes[0]);
    succeeds(&west.nodes[0], "link home");
    catch_up(&west.nodes[0], &east.nodes[0]);
    for node in [&east.nodes[0], &west.nodes[0]] {
        let shown = ["INFO everything", "DYNAMO.LINK", "SLOWLOG GET"]
            .map(|it| format!("{:?}", node.wire().say(it)));
        let secret = format!("{:?}", b"hush").replace(['[', ']'], "");
        assert!(!shown.concat().contains(&secret) && !node.log().contains("hush"));
    }
}

#[test]
fn after_a_cut_link_and_kills_at_both_sites_only_the_difference_travels() {
    let mut sites = Sites::unlinked(3, 3);
    let sets = (0..20_000).map(|it| request(&["SET", &format!("k{it}"), &noise(it, 500)]));
    sites.east.nodes[0].wire().pipeline(&Vec::from_iter(sets));
    sites.link();
    assert!(received_bytes(&sites.west) > 10_000_000);
    sites.distance.set_cut(true);
    say_all(
        &sites.east.nodes[1],
        &["DEL k1 k2 k3", "SET k4 new", "SADD set a b"],
    );
    for node in sites.east.nodes.iter_mut().chain(&mut sites.west.nodes) {
        node.kill();
    }
    for node in sites.east.nodes.iter_mut().chain(&mut sites.west.nodes) {
        node.start();
    }
    for site in [&mut sites.east, &mut sites.west] {
        site.nodes.iter_mut().for_each(Node::wait_until_it_answers);
        site.wait_until_whole();
    }
    let follower = &sites.west.nodes[2];
    assert_eq!(follower.wire().say("EXISTS k1 k2 k3 set"), Value::Int(3));
    sites.distance.set_cut(false);
    catch_up(&sites.east.nodes[0], follower);
    assert_eq!(follower.wire().say("EXISTS k1 k2 k3 set"), Value::Int(1));
    assert_eq!(follower.wire().say("DBSIZE"), Value::Int(19_998));
    let bytes = received_bytes(&sites.west);
    assert!(bytes < 200_000, "{bytes} bytes");
}

#[test]
fn a_home_that_returns_after_a_forced_move_does_not_write_and_keeps_its_unsent_changes() {
    let mut sites = Sites::linked(3, 3);
    say_all(&sites.east.nodes[0], &["SADD jobs sent", "INCRBY count 1"]);
    catch_up(&sites.east.nodes[0], &sites.west.nodes[0]);
    assert_eq!(master(&sites.west.nodes[0]), None);
    sites.distance.set_cut(true);
    say_all(
        &sites.east.nodes[0],
        &["SADD jobs unsent", "INCRBY count 10"],
    );
    sites.east.nodes.iter_mut().for_each(Node::kill);
    let west = &sites.west.nodes[0];
    await_link(west, "state", "cut");
    fails(west, "link home", "add --force");
    assert!(text(&succeeds(west, "link home --force").stderr).contains("This site lacks"));
    eventually("Sentinel names a node of the new home", || {
        sites
            .west
            .nodes
            .iter()
            .any(|it| master(west) == Some(data_port(it)))
    });
    say_all(west, &["SADD jobs newer", "INCRBY count 100"]);

    sites.distance.set_cut(false);
    sites.east.nodes.iter_mut().for_each(|it| _ = it.start());
    for east in &mut sites.east.nodes {
        east.wait_until_it_answers();
        assert!(east.wire().say("SET a b").error().starts_with("READONLY"));
        assert_eq!(master(east), None);
    }
    let east = &sites.east.nodes[0];
    await_link(
        west,
        "problem",
        "this site has changes that the home lacks; 'redynamo link merge' at the home takes them over",
    );
    assert_eq!(
        [east, west].map(|it| it.wire().say("GET count")),
        ["11".into(), "101".into()]
    );
    succeeds(west, "link merge");
    sites.await_following();
    catch_up(west, east);
    assert_eq!(east.wire().say("GET count"), "111".into());
    assert_eq!(east.wire().say("SCARD jobs"), Value::Int(3));
    assert_state(east, &state(west));
}

#[test]
fn both_sites_write_a_shared_database_which_refuses_what_needs_one_winner() {
    let sites = Sites::linked(3, 3);
    let (east, west) = (&sites.east.nodes[1], &sites.west.nodes[1]);
    fails(west, "link share 16", "there is no database 16");
    succeeds(west, "link share 1");
    sites.await_following();
    let wires = || {
        [east, west].map(|node| {
            let mut wire = node.wire();
            wire.say("SELECT 1");
            wire
        })
    };
    sites.distance.set_cut(true);
    for (mut wire, site) in wires().into_iter().zip(["east", "west"]) {
        // A refusal in a pipeline leaves its neighbours alone.
        let lines = format!(
            "INCRBY visits 5;SET lock {site} NX;SADD cart {site};RPOP jobs;SET name {site};XADD log * a b;\
            FLUSHDB;SWAPDB 1 2;EVAL return(redis.call('incr','n')) 0;EVAL return(redis.call('get','name')) 0"
        );
        let requests = Vec::from_iter(
            lines
                .split(';')
                .map(|it| request(&Vec::from_iter(it.split(' ')))),
        );
        for (at, reply) in wire.pipeline(&requests).iter().enumerate() {
            assert_eq!(
                reply.is_error(),
                ![0, 2, 4, 9].contains(&at),
                "{site} {at}: {reply:?}"
            );
            if reply.is_error() && (site == "east" || ![6, 7].contains(&at)) {
                assert!(
                    reply
                        .error()
                        .starts_with("ERR two sites write this database"),
                    "{site} {at}: {reply:?}"
                );
            }
        }
        assert_eq!(
            wire.say(&format!("DYNAMO.WITH SLOPPY SET winner {site} NX")),
            "OK".into()
        );
        let replies =
            ["MULTI", "HINCRBY user logins 1", "EXPIRE user 900", "EXEC"].map(|it| wire.say(it));
        assert_eq!(replies[3].items(), [Value::Int(1), Value::Int(1)]);
    }
    let mut both = wires();
    for line in ["MULTI", "SET a 1", "SELECT 0", "SET b 1", "SELECT 1"] {
        both[1].say(line);
    }
    assert!(both[1].say("EXEC").is_error());
    assert!(west.wire().say("SET a 1").error().starts_with("READONLY"));
    assert!(east.wire().say("FLUSHALL").is_error());
    assert_eq!(east.wire().say("SET lock mine NX"), "OK".into());
    sites.distance.set_cut(false);
    for mut wire in wires() {
        eventually("the increments have merged", || {
            wire.say("GET visits") == "10".into()
        });
        eventually("the transactions have merged", || {
            wire.say("HGET user logins") == "2".into()
        });
        assert_eq!(wire.say("SCARD cart"), Value::Int(2));
        assert_eq!(
            wire.say("DYNAMO.GET name").field("siblings").items().len(),
            2
        );
        assert_eq!(wire.say("EXISTS a lock n log"), Value::Int(0));
    }
    succeeds(west, "link home");
    for mut wire in wires() {
        wire.say("INCR visits");
    }
    for mut wire in wires() {
        eventually("both still write", || wire.say("GET visits") == "12".into());
    }
    assert!(text(&run(east, "status").stdout).contains("both write database 1"));
}

/// Appends numbers to a list at whichever node Sentinel names, and returns how many. A command without a reply is repeated only
/// if it has had no effect.
fn append_numbers(sentinels: &[u16], key: &str, is_over: &AtomicBool) -> i64 {
    const APPEND: &str = "if redis.call('LLEN', KEYS[1]) == ARGV[1] - 1 then redis.call('RPUSH', KEYS[1], ARGV[1]) end \
        return redis.call('LLEN', KEYS[1])";
    let (mut sentinels, mut wire, mut count) = (sentinels.iter().cycle(), None::<Wire>, 0);
    while !is_over.load(SeqCst) || wire.is_none() {
        let next = (count + 1).to_string();
        if let Some(Ok(Value::Int(length))) = wire
            .as_mut()
            .map(|it| it.try_call(&["EVAL", APPEND, "1", key, &next]))
        {
            count += 1;
            assert_eq!(length, count, "an acknowledged write is lost");
            sleep(Duration::from_millis(2));
            continue;
        }
        sleep(Duration::from_millis(10));
        let named = Wire::open(*sentinels.next().unwrap())
            .and_then(|mut it| it.try_call(&["SENTINEL", "get-master-addr-by-name", "any"]));
        wire = match named {
            Ok(Value::Many(address)) => Wire::open(address[1].text().parse().unwrap()).ok(),
            _ => None,
        };
    }
    count
}

/// Runs `events` while three clients append at the home, and checks that the follower gets all that they wrote. `events` returns
/// a node of the home and one of the follower.
fn assert_no_write_is_lost<'a>(sentinels: &[u16], events: impl FnOnce() -> [&'a Node; 2]) {
    let is_over = &AtomicBool::new(false);
    let ([home, follower], counts) = scope(|scope| {
        let clients = ["a", "b", "c"]
            .map(|key| scope.spawn(move || (key, append_numbers(sentinels, key, is_over))));
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(events));
        is_over.store(true, SeqCst);
        (ended.unwrap(), clients.map(|it| it.join().unwrap()))
    });
    catch_up(home, follower);
    for (key, count) in counts {
        let found = follower
            .wire()
            .call(&["LRANGE", key, "0", &(count - 1).to_string()]);
        assert!(
            count > 20
                && found
                    .items()
                    .iter()
                    .map(Value::text)
                    .eq((1..=count).map(|it| it.to_string()))
        );
    }
    assert_state(follower, &state(home));
}

fn sentinel_ports<'a>(nodes: impl Iterator<Item = &'a Node>) -> Vec<u16> {
    Vec::from_iter(nodes.map(|it| port_of(it, "--sentinel-port")))
}

#[test]
fn sentinel_clients_lose_no_write_through_moves_kills_and_a_cut_link() {
    let Sites {
        east,
        west,
        distance,
    } = &mut Sites::linked(3, 3);
    assert_no_write_is_lost(
        &sentinel_ports(east.nodes.iter().chain(&west.nodes)),
        || {
            let (mut home, mut follower) = (east, west);
            for round in 0..4 {
                let site = if round < 2 {
                    &mut *home
                } else {
                    &mut *follower
                };
                distance.set_cut(round == 1);
                site.nodes[0].kill();
                sleep(Duration::from_secs(1));
                site.nodes[0].serve();
                site.wait_until_whole();
                distance.set_cut(false);
                take_home(&follower.nodes[1]);
                (home, follower) = (follower, home);
            }
            [&home.nodes[0], &follower.nodes[0]]
        },
    );
}

fn take_home(follower: &Node) {
    eventually("the home moves", || {
        run(follower, "link home").status.success()
    });
}

#[test]
fn both_sites_grow_lose_their_first_node_and_restart_under_writes() {
    let (Sites { east, west, .. }, dir) =
        (&mut Sites::unlinked(1, 1), tempfile::tempdir().unwrap());
    fill(&mut east.nodes[0].wire());
    say_all(&east.nodes[0], &["DEL siblings"]);
    succeeds(
        &west.nodes[0],
        &format!("link add 127.0.0.1:{}", east.nodes[0].port),
    );
    let joiners = [(&east, "east"), (&west, "west")].map(|(site, name)| {
        let join = format!("127.0.0.1:{}", site.nodes[0].peer_port);
        [2, 3, 4].map(|number| {
            let mut node = Node::new(
                dir.path(),
                &format!("{name}-{number}"),
                &[WORDS[0], WORDS[1], "--join", &join],
            );
            add_sentinel_ports(&mut node);
            node
        })
    });
    let all = east
        .nodes
        .iter()
        .chain(&west.nodes)
        .chain(joiners.iter().flatten());
    assert_no_write_is_lost(&sentinel_ports(all), || {
        let await_copy =
            |east: &Cluster, west: &Cluster| catch_up(&east.nodes[0], west.nodes.last().unwrap());
        let [east_joiners, west_joiners] = joiners;
        for pair in east_joiners.into_iter().zip(west_joiners) {
            for (site, mut node) in [(&mut *east, pair.0), (&mut *west, pair.1)] {
                node.serve();
                site.nodes.push(node);
                site.wait_until_whole();
            }
            assert!(
                west.nodes
                    .last()
                    .unwrap()
                    .wire()
                    .say("SET a b")
                    .error()
                    .starts_with("READONLY")
            );
            await_copy(east, west);
        }
        for site in [&mut *east, &mut *west] {
            succeeds(&site.nodes[1], "leave node-1 --yes");
            site.nodes.remove(0).wait_for_the_end();
        }
        await_copy(east, west);
        // As in a rolling upgrade.
        for at in 0..3 {
            for site in [&mut *east, &mut *west] {
                assert!(site.nodes[at].terminate().success());
                site.nodes[at].serve();
                site.wait_until_whole();
            }
            await_copy(east, west);
        }
        take_home(&west.nodes[2]);
        [&west.nodes[0], &east.nodes[0]]
    });
}
