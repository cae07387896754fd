//! Clients and subcommands on a Unix socket.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use super::process::{Node, eventually, program};
use super::wire::{Value, Wire};

fn connect(path: &Path) -> Wire<UnixStream> {
    let open = || UnixStream::connect(path).map(Wire::new);
    eventually("the socket is served", || {
        open().is_ok_and(|mut wire| wire.try_call(&["PING"]).ok() == Some("PONG".into()))
    });
    open().unwrap()
}

#[test]
fn a_node_with_tcp_disabled_serves_its_unix_socket_and_rebinds_it_after_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let words = [
        "--port",
        "0",
        "--unixsocket",
        "s",
        "--unixsocketperm",
        "710",
    ];
    let mut node = Node::new(dir.path(), "n", &words);
    let path = node.start().dir.join("s");
    let mut wire = connect(&path);
    assert_eq!(
        fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o710
    );
    assert!(TcpStream::connect(("127.0.0.1", node.peer_port)).is_err());
    let value = "v".repeat(3 << 20);
    assert_eq!(wire.call(&["SET", "k", &value]), "OK".into());
    wire.say("RESET");
    let info = wire.say("CLIENT INFO").text();
    assert!(
        info.contains(&format!(" addr={}:0 ", path.display())) && info.contains(" flags=U "),
        "{info}"
    );
    for (subcommand, expected) in [
        ("ping", "PONG"),
        ("status", "1 of 1 nodes answer"),
        ("scrub", "intact"),
    ] {
        let output = program()
            .args([subcommand, "-s", "s"])
            .current_dir(&node.dir)
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(expected),
            "{output:?}"
        );
    }
    node.kill();
    assert!(path.exists());
    node.start();
    assert!(connect(&path).say("GET k") == Value::Text(value.into()));
    assert!(node.terminate().success());
    assert!(!path.exists());
}

#[test]
fn an_existing_file_or_live_socket_at_the_socket_path_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let [file, socket, nowhere] = ["file", "socket", "no/socket"].map(|name| dir.path().join(name));
    fs::write(&file, "text").unwrap();
    let _other = UnixListener::bind(&socket).unwrap();
    for path in [&file, &socket, &nowhere].map(|path| path.to_str().unwrap()) {
        let mut node = Node::new(dir.path(), "n", &["--unixsocket", path]);
        node.serve()
            .wait_until_it_says(&format!("Could not listen on unixsocket {path}"));
        assert!(node.terminate().success());
        node.words.extend(["--port".into(), "0".into()]);
        assert!(!node.start().wait_for_the_end().success());
    }
    assert_eq!(fs::read_to_string(file).unwrap(), "text");
    assert!(UnixStream::connect(socket).is_ok());
}
