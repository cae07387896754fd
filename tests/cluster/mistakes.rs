//! A wrong flag, address or certificate produces a one-line error with the cause and the fix, and leaves stored data unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use super::certificates::Certificates;
use super::damage::{files, tool};
use super::process::{Node, free_ports, program};

/// Checks the error message for each line of `cases`, which has the form `flags | cause | fix`.
fn check(cases: &str, command: impl Fn() -> Command) {
    let mut wrong = Vec::new();
    for case in cases.lines() {
        let parts: Vec<&str> = case.split('|').map(str::trim).collect();
        let output = command().args(parts[0].split(' ')).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        if output.status.code() != Some(1)
            || said.lines().count() != 1
            || !parts[1..].iter().all(|part| said.contains(part))
        {
            wrong.push(format!("{}: {said}", parts[0]));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn invalid_startup_flags_leave_the_data_directory_unchanged() {
    let (ours, theirs) = (Certificates::new(), Certificates::new());
    ours.authority.issue("old", -1).unwrap();
    let ((mut node, _), (other, _)) = (ours.node(&[]), theirs.node(&[]));
    node.wire().say("SET k v");
    node.terminate();
    let stored = || -> BTreeMap<_, _> {
        let all = files(&node.dir).into_iter();
        all.map(|path| {
            (
                path.clone(),
                fs::metadata(path).unwrap().modified().unwrap(),
            )
        })
        .collect()
    };
    let before = stored();
    let (port, taken, busy, foreign) = (
        node.port,
        other.port,
        other.dir.display(),
        theirs.path("ca.crt"),
    );
    let cases = format!(
        "--prot 1 | '--prot 1' | Did you mean 'port'?
         --port 70000 | '--port 70000' | between 0 and 65535
         --maxmemory lots | memory value | redynamo help settings
         --appendfsync never | '--appendfsync never' | everysec, always, no
         --write-quorum 9 | 'write-quorum' | cannot exceed replicas
         --peer-port {port} | are both {port} | redynamo help settings
         --port {taken} | in use | choose another port
         --bind 127.0.0.1:{port} | is not a host | --port
         --cluster-announce-ip 127.0.0.1:{port} --check-config | is not a host | --port
         --join redis://127.0.0.1:{taken} | is not host:port | peer port
         --dir {busy} | in use by another process | another 'dir'
         --dir {foreign} | File exists | writable directory
         --logfile none/log | No such file | writable file
         --tls-cert-file none | No such file | check the path
         --tls-cert-file ../node.key | no certificate | BEGIN CERTIFICATE
         --tls-key-file ../node.crt | no private key | PRIVATE KEY
         --tls-key-file ../app.key | does not match | name the key
         --tls-cert-file ../old.crt --tls-key-file ../old.key | expired | renew it
         --tls-cluster yes --tls-ca-cert-file {foreign} | would refuse the certificate | trusted authority"
    );
    let place = format!(
        "--bind 127.0.0.1 --port {port} --peer-port {} --admin-port off --dir",
        node.peer_port
    );
    check(&cases, || {
        let mut command = program();
        command
            .args(place.split(' '))
            .arg(&node.dir)
            .args(&node.words);
        command
    });
    assert_eq!(stored(), before);
}

#[test]
fn subcommand_usage_errors_suggest_a_fix() {
    let (ours, theirs) = (Certificates::new(), Certificates::new());
    let ((node, tls), [free]) = (ours.node(&[]), free_ports());
    let (port, peer, admin, foreign) = (
        node.port,
        node.peer_port,
        node.admin_port,
        theirs.dir.path().display(),
    );
    let cases = format!(
        "status -p {port} --prot 1 | '--prot 1' | Did you mean 'port'?
         doctor -p {port} --json | '--json' | redynamo help doctor
         status -p x | integer | redynamo help status
         status 127.0.0.1:{port} -p {port} | not expected | -h HOST -p PORT
         status -h 127.0.0.1:{port} -p {port} | is not a host | --port
         leave --yes data -p {port} | 'data' is not expected | before flags
         leave -p {port} | syntax error | redynamo leave NODE
         status -p {free} | Connection refused | start the node
         export out.rdb -p {free} | Connection refused | start the node
         status -s none | No such file | unixsocket
         ping -p {peer} | silent | client port
         ping -p {admin} | not from a redynamo node | client port
         layout -p {admin} | not from a redynamo node | client port
         status -p {tls} | closed the connection | pass --tls
         status -p {port} --tls --cacert ca.crt | closed the connection | tls-port
         status -p {tls} --tls | needs a trusted certificate authority | --cacert FILE
         status -p {tls} --tls --cacert none | No such file | check the path
         status -p {tls} --tls --cacert {foreign}/ca.crt | invalid peer certificate | --cacert must name
         status -p {tls} --tls --cacert ca.crt | {tls} | --cert FILE --key FILE
         status -p {tls} --tls --cacert ca.crt --cert {foreign}/app.crt --key {foreign}/app.key | {tls} | --cert FILE
         wait 18446744073709551615 -p {port} --user nobody -a hush | refuses | check --user"
    );
    check(&cases, || {
        let mut command = program();
        command.current_dir(&ours.dir);
        command
    });
}

#[test]
fn a_node_that_cannot_join_reports_the_logged_reason_to_clients() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Node::new(dir.path(), "first", &[]);
    first.serve();
    let ([free, own], peer, admin) = (free_ports(), first.peer_port, first.admin_port);
    let cases = [
        (
            format!("--join 127.0.0.1:{free}"),
            "start that node, or correct 'join'",
        ),
        (
            format!("--join 127.0.0.1:{admin}"),
            "client port plus 10000",
        ),
        (
            format!("--join 127.0.0.1:{peer} --cluster-secret other"),
            "the same 'cluster-secret'",
        ),
        (
            format!("--join 127.0.0.1:{peer} --cluster-name other"),
            "'redynamo', not 'other'",
        ),
        (
            format!(
                "--join 127.0.0.1:{own},127.0.0.1:{free} --peer-port {own} --found-by-majority yes"
            ),
            "'found-by-majority' needs 2",
        ),
    ];
    let mut nodes = Vec::new();
    for (words, why) in cases {
        let words: Vec<&str> = words.split(' ').collect();
        let mut node = Node::new(dir.path(), &format!("node-{}", nodes.len()), &words);
        node.start();
        nodes.push((node, why));
    }
    for (node, why) in &nodes {
        node.wait_until_it_says(why);
        assert!(node.wire().say("DYNAMO.STATUS").error().contains(why));
        let page = node.page("/ready");
        assert!(
            page.starts_with("HTTP/1.1 503") && page.contains(why),
            "{page}"
        );
        for words in [&["status"][..], &["doctor"], &["wait", "0"], &["layout"]] {
            let (is_well, said) = tool(node, words);
            assert!(
                !is_well && said.lines().count() == 1 && said.contains(why),
                "{words:?}: {said}"
            );
        }
    }
}
