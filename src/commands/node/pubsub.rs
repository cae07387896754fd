//! Publish and subscribe: subscriptions, messages, and queries about subscribers.
//!
//! A message reaches the subscribers on every node. Channel names are not hashed to slots: shard channels are only a second
//! namespace, as in standalone Redis.
//!
//! `PUBLISH` counts the receivers on all nodes, without waiting for delivery. On `cluster-port` it counts only local receivers,
//! as in Redis Cluster.

use bytes::Bytes;

use crate::core::call::{Call, int_reply};
use crate::core::errors::{Answer, CommandError, misused};
use crate::core::handling::{InScript, Mark};
use crate::core::host::Host;
pub use crate::core::requests::Listening;
pub use crate::core::requests::News;
use crate::core::session::{ClientMode, Session, Subscription};
use crate::core::spec::{ClusterCall, ClusterFn, Flags, Group, Handler, Keys, Reach, Spec};
use crate::help;
use redynamo_base::memory::{HEADROOM, NoHeadroom};
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    subscribes("PSUBSCRIBE", "pattern [pattern ...]", Handler::Session(subscribe_patterns)).reach(Reach::ChannelPatterns).doc(
        "Subscribes to channels that match patterns.",
        "2.0.0",
        "O(N) where N is the number of patterns the client is already subscribed to.",
    ),
    Spec::new("PUBLISH", "channel message", Group::PubSub, Handler::Node(|c, s, h| send(c, s, h, false)))
        .doc(
            "Sends a message to the subscribers of a channel, on all nodes; returns their number.",
            "2.0.0",
            "O(N+M) where N is the number of clients subscribed to the receiving channel and M is the total number of \
             subscribed patterns (by any client).",
        )
        .flags(SENDS).reach(Reach::Channel)
        .mark(Mark::CountsAsWrite)
        .in_script(InScript::Publishes),
    Spec::new("PUBSUB", "", Group::PubSub, Handler::Container)
        .doc("A container for commands about subscriptions.", "2.8.0", "Depends on subcommand.")
        .children(SUBCOMMANDS),
    subscribes("PUNSUBSCRIBE", "[pattern [pattern ...]]", Handler::Session(unsubscribe_patterns)).doc(
        "Ends subscriptions to patterns; all of them if none is named.",
        "2.0.0",
        "O(N+M) where N is the number of patterns the client is already subscribed and M is the number of total \
         patterns subscribed in the system (by any client).",
    ),
    Spec::new("SPUBLISH", "shardchannel message", Group::PubSub, Handler::Node(|c, s, h| send(c, s, h, true)))
        .doc(
            "Sends a message to the subscribers of a shard channel, on all nodes; returns their number.",
            "7.0.0",
            "O(N) where N is the number of clients subscribed to the receiving shard channel.",
        )
        .flags(SENDS).reach(Reach::Channel)
        .keys(Keys::FIRST)
        .access(NO_KEY)
        .mark(Mark::CountsAsWrite)
        .in_script(InScript::PublishesToShard),
    subscribes("SSUBSCRIBE", "shardchannel [shardchannel ...]", Handler::Session(subscribe_shards)).reach(Reach::Channels)
        .keys(Keys::ALL)
        .access(NO_KEY)
        .doc(
            "Subscribes to shard channels.",
            "7.0.0",
            "O(N) where N is the number of shard channels to subscribe to.",
        ),
    subscribes("SUBSCRIBE", "channel [channel ...]", Handler::Session(subscribe_channels)).reach(Reach::Channels).doc(
        "Subscribes to channels.",
        "2.0.0",
        "O(N) where N is the number of channels to subscribe to.",
    ),
    subscribes("SUNSUBSCRIBE", "[shardchannel [shardchannel ...]]", Handler::Session(unsubscribe_shards))
        .keys(Keys::ALL)
        .access(NO_KEY)
        .doc(
            "Ends subscriptions to shard channels; all of them if none is named.",
            "7.0.0",
            "O(N) where N is the number of clients already subscribed to a shard channel.",
        ),
    subscribes("UNSUBSCRIBE", "[channel [channel ...]]", Handler::Session(unsubscribe_channels)).doc(
        "Ends subscriptions to channels; all of them if none is named.",
        "2.0.0",
        "O(N) where N is the number of clients already subscribed to a channel.",
    ),
];

static SUBCOMMANDS: &[Spec] = &[
    sub("CHANNELS", "[pattern]", |call, _| listed(call, false)).doc(
        "Lists channels that have subscribers, on any node.",
        "2.8.0",
        "O(N) where N is the number of active channels, and assuming constant time pattern matching (relatively short \
         channels and patterns)",
    ),
    help::spec("PUBSUB", Group::PubSub, "6.2.0"),
    sub("NUMPAT", "", patterns).doc(
        "Counts the patterns that have subscribers, on any node.",
        "2.8.0",
        "O(1)",
    ),
    sub("NUMSUB", "[channel [channel ...]]", |call, _| numbers(call, false)).doc(
        "Counts the subscribers of channels, on all nodes.",
        "2.8.0",
        "O(N) for the NUMSUB subcommand, where N is the number of requested channels",
    ),
    sub("SHARDCHANNELS", "[pattern]", |call, _| listed(call, true)).doc(
        "Lists shard channels that have subscribers, on any node.",
        "7.0.0",
        "O(N) where N is the number of active shard channels, and assuming constant time pattern matching (relatively \
         short shard channels).",
    ),
    sub("SHARDNUMSUB", "[shardchannel [shardchannel ...]]", |call, _| numbers(call, true)).doc(
        "Counts the subscribers of shard channels, on all nodes.",
        "7.0.0",
        "O(N) for the SHARDNUMSUB subcommand, where N is the number of requested shard channels",
    ),
];

const SENDS: Flags = Flags::PUBSUB
    .and(Flags::LOADING)
    .and(Flags::STALE)
    .and(Flags::FAST);
const NO_KEY: &[&[&str]] = &[&["not_key"]];

const fn subscribes(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::PubSub, run).flags(
        Flags::PUBSUB
            .and(Flags::NOSCRIPT)
            .and(Flags::LOADING)
            .and(Flags::STALE),
    )
}

const fn sub(name: &'static str, syntax: &'static str, run: ClusterFn) -> Spec {
    Spec::new(name, syntax, Group::PubSub, Handler::Cluster(run))
        .of("PUBSUB")
        .flags(Flags::PUBSUB.and(Flags::LOADING).and(Flags::STALE))
}

impl Listening {
    /// Combines the nodes' replies into the client's reply.
    pub fn combine(&self, answers: Vec<Reply>) -> Reply {
        let items = |reply: Reply| match reply {
            Reply::Array(items) => items,
            _ => Vec::new(),
        };
        let answers = answers.into_iter().map(items);
        match self {
            Listening::Numbers { channels, .. } => {
                let mut sums = vec![0i64; channels.len()];
                for numbers in answers {
                    for (sum, number) in sums.iter_mut().zip(numbers) {
                        if let Reply::Int(number) = number {
                            *sum = sum.saturating_add(number);
                        }
                    }
                }
                let pairs = channels.iter().zip(sums);
                Reply::array(
                    pairs.flat_map(|(name, sum)| [Reply::Bulk(name.clone()), Reply::Int(sum)]),
                )
            }
            Listening::Channels { .. } => {
                Reply::array(united(answers).into_iter().map(Reply::Bulk))
            }
            Listening::Patterns => int_reply(united(answers).len()),
        }
    }
}

fn united(answers: impl Iterator<Item = Vec<Reply>>) -> std::collections::BTreeSet<Bytes> {
    let name = |reply| match reply {
        Reply::Bulk(name) => Some(name),
        _ => None,
    };
    answers.flatten().filter_map(name).collect()
}

fn send(call: &Call, session: &Session, host: &dyn Host, shard: bool) -> Answer {
    let news = News {
        shard,
        channel: call.arg(1).clone(),
        message: call.arg(2).clone(),
    };
    let elsewhere = match session.mode {
        ClientMode::Standalone => host.receivers_elsewhere(&news),
        ClientMode::Cluster => 0,
    };
    let receivers = host.publish(news).saturating_add(elsewhere);
    Ok(int_reply(receivers))
}

fn subscribe_channels(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    subscribe(call, session, host, Subscription::Channel)
}

fn subscribe_patterns(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    subscribe(call, session, host, Subscription::Pattern)
}

fn subscribe_shards(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    subscribe(call, session, host, Subscription::Shard)
}

fn unsubscribe_channels(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    unsubscribe(call, session, host, Subscription::Channel)
}

fn unsubscribe_patterns(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    unsubscribe(call, session, host, Subscription::Pattern)
}

fn unsubscribe_shards(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    unsubscribe(call, session, host, Subscription::Shard)
}

/// Subscribes to each named channel or pattern. The reply holds the messages already queued for the client, followed by one
/// confirmation per name.
fn subscribe(call: &Call, session: &mut Session, host: &dyn Host, kind: Subscription) -> Answer {
    if HEADROOM.is_exhausted() {
        return Err(NoHeadroom.into());
    }
    let mut replies = host.messages(session);
    for name in &call.args[1..] {
        if host.subscribe(session.id, kind, name) {
            session.subscribed.add(kind);
        }
        replies.push(confirmation(
            kind.word(),
            Reply::Bulk(name.clone()),
            session,
            kind,
        ));
    }
    Ok(Reply::Several(replies))
}

/// Ends subscriptions. Messages received until then come before the confirmation, none after it.
fn unsubscribe(call: &Call, session: &mut Session, host: &dyn Host, kind: Subscription) -> Answer {
    let names = match call.args.get(1..) {
        Some(names @ [_, ..]) => names.to_vec(),
        _ => host.subscriptions(session.id, kind),
    };
    let word = match kind {
        Subscription::Channel => "unsubscribe",
        Subscription::Pattern => "punsubscribe",
        Subscription::Shard => "sunsubscribe",
    };
    let mut confirmed = Vec::with_capacity(names.len().max(1));
    for name in &names {
        if host.unsubscribe(session.id, kind, name) {
            session.subscribed.remove(kind);
        }
        confirmed.push(confirmation(word, Reply::Bulk(name.clone()), session, kind));
    }
    if names.is_empty() {
        confirmed.push(confirmation(word, Reply::Nil, session, kind));
    }
    let mut replies = host.messages(session);
    replies.append(&mut confirmed);
    Ok(Reply::Several(replies))
}

fn confirmation(word: &'static str, name: Reply, session: &Session, kind: Subscription) -> Reply {
    let count = session.subscribed.counted_with(kind);
    Reply::Push(vec![
        Reply::bulk_static(word),
        name,
        Reply::Int(count.into()),
    ])
}

/// Ends all subscriptions of a connection, and returns its queued messages.
pub(super) fn leave(session: &mut Session, host: &dyn Host) -> Vec<Reply> {
    if !session.subscribed.any() {
        return Vec::new();
    }
    for kind in [
        Subscription::Channel,
        Subscription::Pattern,
        Subscription::Shard,
    ] {
        host.subscriptions(session.id, kind)
            .iter()
            .for_each(|name| {
                host.unsubscribe(session.id, kind, name);
            });
    }
    session.subscribed = Default::default();
    host.messages(session)
}

fn listed(call: &Call, shard: bool) -> Result<ClusterCall, CommandError> {
    if call.args.len() > 3 {
        return Err(misused(call));
    }
    let pattern = call.args.get(2).cloned();
    let query = Listening::Channels { shard, pattern };
    Ok(ClusterCall::Listening(query))
}

fn numbers(call: &Call, shard: bool) -> Result<ClusterCall, CommandError> {
    Ok(ClusterCall::Listening(Listening::Numbers {
        shard,
        channels: call.args[2..].to_vec(),
    }))
}

fn patterns(_: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    Ok(ClusterCall::Listening(Listening::Patterns))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn subscription_changes_are_confirmed_with_the_current_count() {
        let mut bench = Bench::new();
        let confirmed = |word: &str, name: &str, count: u32| {
            format!(
                "*3\r\n${}\r\n{word}\r\n${}\r\n{name}\r\n:{count}\r\n",
                word.len(),
                name.len()
            )
        };
        let both = [
            confirmed("subscribe", "a", 1),
            confirmed("subscribe", "b", 2),
        ]
        .concat();
        bench.check("SUBSCRIBE a b", &both);
        bench.check("SUBSCRIBE a", &confirmed("subscribe", "a", 2));
        bench.check("PSUBSCRIBE a*", &confirmed("psubscribe", "a*", 3));
        bench.check("SSUBSCRIBE a", &confirmed("ssubscribe", "a", 1));
        bench.check("UNSUBSCRIBE c", &confirmed("unsubscribe", "c", 3));
        bench.check(
            "UNSUBSCRIBE",
            &[
                confirmed("unsubscribe", "a", 2),
                confirmed("unsubscribe", "b", 1),
            ]
            .concat(),
        );
        bench.check("UNSUBSCRIBE", "*3\r\n$11\r\nunsubscribe\r\n$-1\r\n:1\r\n");
        bench.check("SUNSUBSCRIBE", &confirmed("sunsubscribe", "a", 0));
        bench.check("PUNSUBSCRIBE", &confirmed("punsubscribe", "a*", 0));
        assert!(!bench.session.subscribed.any());
    }

    #[test]
    fn subscribed_client_is_restricted_in_resp2_but_not_in_resp3() {
        let mut bench = Bench::new();
        bench.run("SUBSCRIBE a");
        let refused = "-ERR Can't execute 'client|id': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
                       allowed in this context\r\n";
        bench.check("CLIENT ID", refused);
        bench.check("PING", "*2\r\n$4\r\npong\r\n$0\r\n\r\n");
        bench.check("PING x", "*2\r\n$4\r\npong\r\n$1\r\nx\r\n");
        bench.check("RESET", "+RESET\r\n");
        bench.check("CLIENT ID", ":5\r\n");
        bench.run("HELLO 3");
        bench.check("SUBSCRIBE a", ">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n");
        bench.check("CLIENT ID", ":5\r\n");
        bench.check("PING", "+PONG\r\n");
    }

    #[test]
    fn pubsub_queries_combine_the_replies_of_all_nodes() {
        let names = |names: &[&'static str]| {
            Reply::array(names.iter().map(|name| Reply::bulk_static(name)))
        };
        let channels = Listening::Channels {
            shard: false,
            pattern: None,
        };
        assert_eq!(
            channels.combine(vec![names(&["b", "a"]), names(&["a", "c"])]),
            names(&["a", "b", "c"])
        );
        assert_eq!(
            Listening::Patterns.combine(vec![names(&["a*"]), names(&["a*", "b*"])]),
            Reply::Int(2)
        );
        let numbers = Listening::Numbers {
            shard: false,
            channels: vec!["a".into(), "b".into()],
        };
        let counts = |one, other| Reply::array([Reply::Int(one), Reply::Int(other)]);
        let sums = [
            Reply::bulk_static("a"),
            Reply::Int(4),
            Reply::bulk_static("b"),
            Reply::Int(1),
        ];
        assert_eq!(
            numbers.combine(vec![counts(1, 0), counts(3, 1)]),
            Reply::array(sums)
        );
    }
}
