//! Beside an archive in a shared location, a backup keeps one of its moments instead of copying the data.

use redynamo::storage::backup::pieces::MOMENT_LASTS_MS;

use super::super::bucket::backups;
use super::*;

fn bytes_in(directory: &Path) -> u64 {
    let size = |path: PathBuf| match path.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&path),
        found => found.map_or(0, |it| it.len()),
    };
    directory
        .read_dir()
        .unwrap()
        .map(|it| size(it.unwrap().path()))
        .sum()
}

fn fill_with_noise(node: &Node) {
    let mut wire = node.wire();
    for key in 0..2000 {
        wire.call(&["SET", &format!("key:{key}"), &noise(key, 1000)]);
    }
}

#[test]
fn a_backup_costs_what_has_changed_and_outlasts_the_archives_time() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = archiving(3, &shared, &[]);
    let archive = archive_in(&shared);
    fill_with_noise(&cluster.nodes[0]);
    succeeds(&cluster.nodes[1], "backup first");
    let (first, before) = (state(&cluster.nodes[1]), bytes_in(shared.path()));
    for node in &cluster.nodes {
        assert!(node.wire().say("DYNAMO.BACKUP").field("last-good-ms").int() > 0);
    }
    assert!(
        text(&succeeds(&cluster.nodes[1], "status").stdout).contains("writes the archive, lag")
    );

    cluster.nodes[0].kill();
    let node = &cluster.nodes[2];
    eventually("another node coordinates", || {
        !node.wire().say("DEL key:1").is_error()
    });
    say_all(node, &["SET key:2 changed"]);
    let said = text(&succeeds(node, "backup second").stderr);
    assert!(said.contains("keeps the moment"), "{said}");
    let (second, after) = (state(node), bytes_in(shared.path()));
    assert!(
        before > 1_500_000 && after < before + 50_000,
        "{before} then {after}"
    );

    say_all(node, &["FLUSHALL"]);
    // The moment that the backup keeps would still stand for an earlier time.
    std::thread::sleep(std::time::Duration::from_millis(MOMENT_LASTS_MS));
    let flushed = moment(&cluster);
    say_all(node, &["CONFIG SET archive-keep 4s"]);
    eventually("later moments have expired", || {
        !run(node, &format!("restore exact --at {flushed} --dry-run"))
            .status
            .success()
    });
    assert!(
        backups(node)
            .iter()
            .all(|it| it["complete"] == true && it["archive"] == *name_of(&archive))
    );
    succeeds(node, "restore second missing");
    assert_state(node, &second);
    fails(node, "restore first", "from this cluster");
    let new = empty(2, &shared);
    succeeds(&new.nodes[0], "restore first");
    new.nodes[0].wire().say("CONFIG SET archive-keep 0");
    assert_state(&new.nodes[1], &first);

    let oldest = files(&archive).remove(0);
    for name in ["first", "second"] {
        fs::remove_dir_all(shared.path().join(name)).unwrap();
    }
    eventually("nothing keeps the first base", || !oldest.exists());
}

#[test]
fn a_full_backup_stands_alone_and_each_kind_replaces_the_other() {
    let shared = tempfile::tempdir().unwrap();
    let cluster = archiving(3, &shared, &[]);
    let (node, archive) = (&cluster.nodes[1], archive_in(&shared));
    fill_with_noise(node);
    for (value, options, is_full) in [
        ("a", "", false),
        ("b", " full", true),
        ("c", "", false),
        ("d", " full", true),
    ] {
        say_all(node, &[&format!("SET value {value}")]);
        succeeds(node, &format!("backup nightly{options}"));
        assert_eq!(
            bytes_in(&shared.path().join("nightly")) > 10_000,
            is_full,
            "{value}"
        );
        say_all(node, &["DEL value"]);
        succeeds(node, "restore nightly missing match value");
        assert_eq!(node.wire().say("GET value"), value.into());
    }
    succeeds(node, "backup kept");
    say_all(node, &["CONFIG SET archive-keep 0", "DEL value"]);
    let base = files(&archive).remove(0);
    fs::remove_file(&base).unwrap();
    let listed = Vec::from_iter(
        backups(node)
            .iter()
            .map(|it| format!("{} {}", it["name"], it["complete"])),
    );
    assert_eq!(listed, ["\"kept\" false", "\"nightly\" true"]);
    fails(
        node,
        "restore kept missing partial",
        &format!("{}-*.batches is missing", &name_of(&base)[..22]),
    );
    succeeds(node, "restore nightly missing");
    assert_eq!(node.wire().say("GET value"), "d".into());
}

#[test]
fn a_backup_copies_all_data_while_the_archive_is_away() {
    let shared = tempfile::tempdir().unwrap();
    let cluster = archiving(1, &shared, &[]);
    let (node, archive) = (&cluster.nodes[0], archive_in(&shared));
    eventually("a file is in the archive's place", || {
        fs::remove_dir_all(&archive).is_ok() && fs::write(&archive, "").is_ok()
    });
    say_all(node, &["SET cart eggs"]);
    succeeds(node, "backup nightly");
    say_all(node, &["DEL cart"]);
    succeeds(node, "restore nightly missing");
    assert_eq!(node.wire().say("GET cart"), "eggs".into());
}
