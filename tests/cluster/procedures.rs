//! The manual's procedures that are no console examples, run from its text and followed by restarts.
//! `tests/clients/readme.py` does that for the examples.

use std::fs;
use std::path::Path;

use super::certificates::Certificates;
use super::process::{Cluster, Node};
use super::users::ok;

fn page(name: &str) -> String {
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    fs::read_to_string(manual.join(name)).unwrap()
}

/// Returns what `text` has in backticks, if it begins with `start`.
fn quoted(text: &str, start: &str) -> Vec<String> {
    let all = text.split('`').skip(1).step_by(2);
    let wanted = all.filter(|it| it.starts_with(start));
    wanted.map(str::to_owned).collect()
}

/// Returns the `N` commands that begin with `start` in the numbered steps under a heading of the manual.
pub fn steps<const N: usize>(name: &str, heading: &str, start: &str) -> [String; N] {
    let page = page(name);
    let mut sections = page.split("\n## ");
    let section = sections.find(|it| it.starts_with(heading)).unwrap();
    let list = section.split("\n\n").find(|it| it.starts_with("1. "));
    quoted(list.unwrap(), start).try_into().unwrap()
}

/// Returns the words of a page's `redynamo restore`, for the backup `nightly`.
pub fn restore_of(name: &str) -> String {
    let line = quoted(&page(name), "redynamo restore NAME").remove(0);
    line.replace("redynamo ", "").replace("NAME", "nightly")
}

/// Returns the manual's steps for encrypting a running cluster, with the paths of `certificates`.
pub fn steps_to_encrypt(certificates: &Certificates) -> [String; 2] {
    let fill_in = |step: String, [name, path]: [String; 2]| {
        step.replace(&format!("{name} …"), &format!("{name} {path}"))
    };
    steps("tls.md", "Encrypting a running cluster", "CONFIG SET")
        .map(|step| certificates.settings().into_iter().fold(step, fill_in))
}

/// Sends a command as the manual writes it, and expects `OK`.
pub fn follow(node: &Node, step: &str) {
    let words: Vec<&str> = step.split(' ').map(|it| it.trim_matches('"')).collect();
    assert_eq!(node.wire().call(&words), "OK".into(), "{step}");
}

/// Restarts one node at a time. Restarting all at once would hide that a node comes back different from the others.
pub fn restart_in_turn(cluster: &mut Cluster) {
    for at in 0..cluster.nodes.len() {
        assert!(cluster.nodes[at].terminate().success());
        cluster.nodes[at].serve();
        cluster.wait_until_whole();
    }
}

#[test]
fn a_node_takes_the_settings_that_runbooks_advise_and_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node", &["--partitions", "8"]);
    ok(&mut node.serve().wire(), &["SET k v"]);
    let runbooks = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/runbooks")).unwrap();
    let texts = runbooks.map(|it| fs::read_to_string(it.unwrap().path()).unwrap());
    let advice: Vec<_> = texts.flat_map(|it| quoted(&it, "CONFIG SET ")).collect();
    assert!(advice.len() > 5);
    for line in advice {
        // Some leave the size to the reader.
        let lacks_value = line.split(' ').count() % 2 == 1;
        follow(&node, &(line + if lacks_value { " 1gb" } else { "" }));
    }
    node.kill();
    assert_eq!(node.serve().wire().say("GET k"), "v".into());
}

mod long {
    use super::super::certificates::connect;
    use super::super::damage::tool;
    use super::super::process::{eventually, free_ports};
    use super::super::wire::Wire;
    use super::*;

    /// Three nodes with the key `k`.
    fn three_nodes(words: &[&str]) -> Cluster {
        let cluster = Cluster::of(3, words);
        assert!(tool(&cluster.nodes[0], &["transfers"]).0);
        ok(&mut cluster.nodes[0].wire(), &["SET k v"]);
        cluster
    }

    fn restart_and_read(cluster: &mut Cluster) {
        restart_in_turn(cluster);
        for node in &cluster.nodes {
            assert_eq!(node.wire().say("GET k"), "v".into());
        }
    }

    fn follow_on_all(cluster: &Cluster, step: &str) {
        cluster.nodes.iter().for_each(|node| follow(node, step));
    }

    /// The later of two flags wins, so this stands for an edit of the configuration.
    fn configure(node: &mut Node, name: &str, value: &str) {
        node.words.extend([format!("--{name}"), value.to_owned()]);
    }

    #[test]
    #[ignore = "long: twelve restarts"]
    fn a_secret_in_a_file_is_changed_although_the_nodes_restart_after_each_step() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|it| dir.path().join(it).display().to_string());
        fs::write(&old, "swordfish").unwrap();
        fs::write(&new, "marlin").unwrap();
        let mut cluster = three_nodes(&["--cluster-secret-file", &old]);
        for step in steps::<3>("tls.md", "Changing the cluster's secret", "CONFIG SET") {
            let step = step
                .replace("secret ", "secret-file ")
                .replace("alternate ", "alternate-file ");
            follow_on_all(&cluster, &step.replace("OLD", &old).replace("NEW", &new));
            restart_and_read(&mut cluster);
        }
        let seed = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
        let words = ["--join", &seed, "--cluster-secret-file", &old];
        let mut outdated = Node::new(dir.path(), "outdated", &words);
        outdated
            .start()
            .wait_until_it_says("do not have the same 'cluster-secret'");
        outdated.kill();

        for node in &mut cluster.nodes {
            configure(node, "cluster-secret-file", &new);
        }
        cluster.nodes[2].kill();
        fs::remove_dir_all(&cluster.nodes[2].dir).unwrap();
        cluster.nodes[2].serve();
        assert!(tool(&cluster.nodes[2], &["wait"]).0);
        restart_and_read(&mut cluster);
    }

    #[test]
    #[ignore = "long: twelve restarts"]
    fn a_cluster_gets_tls_for_clients_and_then_certificates_of_a_new_authority() {
        let (used, next) = (Certificates::new(), Certificates::new());
        let mut cluster = three_nodes(&[]);
        for step in steps_to_encrypt(&used) {
            follow_on_all(&cluster, &step);
            eventually("all links are encrypted", || {
                let mut nodes = cluster.nodes.iter();
                nodes.all(|node| node.figure("redynamo_unencrypted_links") == 0)
            });
        }
        let ports: [u16; 3] = free_ports();
        for (node, port) in cluster.nodes.iter_mut().zip(ports) {
            used.settings()
                .iter()
                .for_each(|[name, path]| configure(node, name, path));
            configure(node, "tls-cluster", "yes");
            configure(node, "tls-port", &port.to_string());
        }
        restart_and_read(&mut cluster);

        let read = |of: &Certificates, name| fs::read(of.path(name)).unwrap();
        let renewed = |name| (name, read(&next, name));
        let both = [read(&used, "ca.crt"), read(&next, "ca.crt")].concat();
        for files in [
            vec![("ca.crt", both)],
            vec![renewed("node.crt"), renewed("node.key")],
            vec![renewed("ca.crt")],
        ] {
            for (name, content) in files {
                fs::write(used.path(name), content).unwrap();
            }
            // Any `tls-` setting has the files read at once.
            follow_on_all(&cluster, "CONFIG SET tls-cluster yes");
            restart_and_read(&mut cluster);
        }
        for port in ports {
            let mut wire = Wire::new(connect(&next.client(Some("app")), port));
            assert_eq!(wire.say("GET k"), "v".into());
        }
    }

    /// Restarts each node of a cluster that needs a login, and returns whether it then takes each of `logins`.
    fn logins_after_restart<const N: usize>(
        nodes: &mut [Node],
        logins: [&str; N],
    ) -> Vec<[bool; N]> {
        let restart = |node: &mut Node| {
            assert!(node.terminate().success());
            node.serve();
            logins.map(|login| node.wire().say(&format!("AUTH {login}")) == "OK".into())
        };
        nodes.iter_mut().map(restart).collect()
    }

    #[test]
    #[ignore = "long: twelve restarts"]
    fn changed_passwords_outlast_restarts_and_a_user_line_ends_a_lockout() {
        let mut cluster = three_nodes(&["--user", "app on >OLD ~* +@all"]);
        let nodes = &mut cluster.nodes;
        for node in nodes.iter_mut() {
            configure(node, "requirepass", "OLD");
        }
        assert_eq!(logins_after_restart(nodes, ["OLD"]), [[true]; 3]);
        let mut admin = nodes[1].wire();
        ok(&mut admin, &["AUTH OLD"]);
        for step in steps::<2>("users.md", "Changing a password", "ACL SETUSER") {
            ok(&mut admin, &[&step, &step.replace("app", "default")]);
        }
        let logins = ["OLD", "NEW", "app OLD", "app NEW"];
        let expected = [[false, true, false, true]; 3];
        assert_eq!(logins_after_restart(nodes, logins), expected);
        for node in nodes.iter_mut() {
            for word in &mut node.words {
                *word = word.replace("OLD", "NEW");
            }
        }
        assert_eq!(logins_after_restart(nodes, logins), expected);

        let lock_out = ["AUTH NEW", "ACL SETUSER app off", "ACL SETUSER default off"];
        ok(&mut nodes[1].wire(), &lock_out);
        configure(&mut nodes[0], "user", "rescue on >help ~* +@all");
        let logins = ["NEW", "app NEW", "rescue help"];
        let expected = [[false, false, true]; 3];
        assert_eq!(logins_after_restart(nodes, logins), expected);
    }

    #[test]
    #[ignore = "long: six restarts"]
    fn each_node_in_turn_has_its_planned_maintenance() {
        let mut cluster = three_nodes(&[]);
        let [status, transfers, failover, after] =
            steps("clusters.md", "Planned maintenance", "redynamo ");
        let run = |node: &Node, line: &str| {
            let line = line.replace("NODE", &node.name);
            for command in line.split(" && ") {
                let (is_done, said) = tool(node, &command.split(' ').skip(1).collect::<Vec<_>>());
                assert!(is_done, "{command}: {said}");
            }
        };
        for at in 0..3 {
            eventually("a node may fail", || {
                let (_, said) = tool(&cluster.nodes[at], &["status"]);
                said.contains("1 node may fail")
            });
            for line in [&status, &transfers, &failover] {
                run(&cluster.nodes[at], line);
            }
            assert!(cluster.nodes[at].terminate().success());
            let (key, other) = (format!("during:{at}"), &cluster.nodes[(at + 1) % 3]);
            follow(other, &format!("SET {key} v"));
            run(cluster.nodes[at].start(), &after);
            assert_eq!(cluster.nodes[at].wire().call(&["GET", &key]), "v".into());
        }
        restart_and_read(&mut cluster);
    }

    fn run_tool(node: &Node, line: &str) {
        let (is_done, said) = tool(node, &Vec::from_iter(line.split(' ')));
        assert!(is_done, "{line}: {said}");
    }

    #[test]
    #[ignore = "long: a removal and four restarts"]
    fn a_backup_brings_back_the_keys_of_a_removed_node_and_former_users_and_settings() {
        let backups = tempfile::tempdir().unwrap();
        let location = backups.path().to_str().unwrap();
        let one_copy = "--replicas 1 --read-quorum 1 --write-quorum 1 --backup-location";
        let mut cluster = three_nodes(&Vec::from_iter(one_copy.split(' ').chain([location])));
        let wire = &mut cluster.nodes[0].wire();
        (0..99).for_each(|n| ok(wire, &[&format!("SET key:{n} v")]));
        ok(
            wire,
            &[
                "ACL SETUSER app on >old +ping",
                "CONFIG SET maxmemory-samples 7",
            ],
        );
        run_tool(&cluster.nodes[0], "backup nightly");
        ok(
            wire,
            &[
                "ACL SETUSER app resetpass >new",
                "CONFIG SET maxmemory-samples 9",
            ],
        );

        let mut lost = cluster.nodes.remove(2);
        lost.kill();
        let first = &cluster.nodes[0];
        let removal = ["remove", &lost.name, "--yes"];
        eventually("the node is removed", || tool(first, &removal).0);
        cluster.wait_until_whole();
        assert!(wire.say("DBSIZE").int() < 100);
        run_tool(first, &restore_of("disasters.md"));
        run_tool(first, "restore nightly users");
        run_tool(first, "restore nightly settings");

        restart_and_read(&mut cluster);
        for node in &cluster.nodes {
            let wire = &mut node.wire();
            assert_eq!(wire.say("DBSIZE").int(), 100);
            assert_eq!(
                wire.say("CONFIG GET maxmemory-samples").items()[1].text(),
                "7"
            );
            ok(wire, &["AUTH app old"]);
        }
    }
}
