//! Rounds on a single node.

use futures_util::future::join_all;
use redynamo::resp::Reply;
use simulator::World;

use super::growth::eval;
use super::scenarios::{config, send, started};
use super::simulate;

/// Its second key may make it fail after a write, or ask what only a client's connection can answer.
const PUSH: &str = "local n = redis.call('RPUSH', KEYS[1], 'job') if KEYS[2] == 'fails' then error('no') end \
    if KEYS[2] == 'asks' then redis.call('INFO') end return n";

/// Runs one script for each of `second_keys` at once. Returns their replies, and the number of steps.
async fn push_together(world: &World, second_keys: &[&str]) -> (Vec<Reply>, u64) {
    let steps = || {
        world
            .node(0)
            .unwrap()
            .0
            .replica()
            .committer()
            .last_submitted()
            .0
    };
    let before = steps();
    let replies = join_all(
        second_keys
            .iter()
            .map(async |it| eval(world, 0, PUSH, &["queue", it]).await),
    )
    .await;
    (replies, steps() - before)
}

#[test]
fn scripts_that_come_together_share_a_step_and_fail_alone() {
    simulate(async {
        let world = &started(config(1, 3, 16), 1).await;
        push_together(world, &["a"]).await;
        assert_eq!(
            push_together(world, &["a"; 20]).await,
            ((2..22).map(Reply::Int).collect(), 1)
        );

        let (replies, steps) = push_together(world, &["a", "fails", "b"]).await;
        assert!(
            matches!(
                replies[..],
                [Reply::Int(22), Reply::Error(_), Reply::Int(24)]
            ) && steps == 1,
            "{replies:?}"
        );
        // This one ends without effect, so the draft is dropped and the others run again.
        let (replies, steps) = push_together(world, &["a", "asks", "b"]).await;
        assert!(
            matches!(
                replies[..],
                [Reply::Int(25), Reply::Error(_), Reply::Int(26)]
            ) && steps == 2,
            "{replies:?}"
        );
        assert_eq!(send(world, 0, "LLEN queue").await, Reply::Int(26));
        world.end();
    });
}

#[test]
fn scripts_stop_waiting_for_rounds_while_they_come_alone() {
    simulate(async {
        let world = &started(config(1, 3, 16), 1).await;
        let mut steps = Vec::new();
        for count in [1, 1, 20, 44, 20] {
            steps.push(push_together(world, &vec!["a"; count]).await.1);
        }
        assert_eq!(steps[1..], [1, 20, 44, 1]);
        world.end();
    });
}
