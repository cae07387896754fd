//! A backup brings the data back on a new node.

use support::backups::{copy, wait_for_backup};
use support::process::Node;
use support::wire::Value;

#[test]
fn a_backup_copied_in_before_the_first_start_can_be_restored() {
    let dir = tempfile::tempdir().unwrap();
    let mut old = Node::new(dir.path(), "old", &[]);
    let mut wire = old.serve().wire();
    wire.say("SET k v");
    wire.say("DYNAMO.BACKUP b");
    wait_for_backup(&mut wire);
    old.kill();
    let mut new = Node::new(dir.path(), "new", &[]);
    copy(&old.dir.join("backups/b"), &new.dir.join("backups/b"));
    let mut wire = new.serve().wire();
    wire.say("DYNAMO.RESTORE b");
    let restored = wait_for_backup(&mut wire);
    assert_eq!(
        (restored.field("stage").text(), wire.say("GET k")),
        ("restored".to_owned(), Value::from("v"))
    );
}
