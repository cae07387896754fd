//! This node's subscribers: their subscriptions, and the messages queued for each.
//!
//! A message is queued in every subscriber's inbox before its delivery returns, so consecutive messages reach all subscribers in
//! order. A connection writes its inbox whenever it waits for requests. As in Redis, a client is disconnected when its inbox
//! exceeds the hard limit of `client-output-buffer-limit pubsub`, or the soft limit for too long. `MONITOR` output uses the same
//! inbox and, unlike in Redis, the same limit.
//!
//! Deliveries are serialized, so all subscribers of this node receive the messages of concurrent publishers in the same order. A
//! message without a subscriber does not take that lock.
//!
//! A SUBSCRIBE is confirmed after the messages received before it, an UNSUBSCRIBE after the last message of its
//! channel.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use super::{Client, Unread};
use crate::observe::monitor;
use redynamo_base::glob;
use redynamo_base::id::Db;
use redynamo_base::memory::{HEADROOM, STEP};
use redynamo_commands::core::session::{ClientMode, Subscription};
use redynamo_commands::node::pubsub::{Listening, News};
use redynamo_commands::{Call, Session};
use redynamo_config::{OutputLimit, Settings};
use redynamo_executor::pubsub::publish::LocalSubscribers;
use redynamo_executor::pubsub::subscriber_counts::{SubscriberCounts, topic};
use redynamo_peer::Topic;
use redynamo_resp::Reply;

/// The memory overhead of a queued message.
const MESSAGE_BYTES: usize = 64;

/// All subscribers of a node.
pub(crate) struct PubSub {
    register: RwLock<Register>,
    /// Held while a message is added to the inboxes, so that all subscribers receive messages in the same order.
    delivering: Mutex<()>,
    /// Whether this node has `MONITOR` clients. Every command checks it.
    monitored: AtomicBool,
    subscribers: SubscriberCounts,
    settings: Arc<Settings>,
}

type Listeners = BTreeMap<u64, Arc<Inbox>>;

#[derive(Default)]
struct Register {
    channels: HashMap<Bytes, Listeners>,
    shards: HashMap<Bytes, Listeners>,
    patterns: BTreeMap<Bytes, Listeners>,
    monitors: Listeners,
    clients: HashMap<u64, Subscriber>,
}

struct Subscriber {
    inbox: Arc<Inbox>,
    names: BTreeSet<(Subscription, Bytes)>,
}

/// The messages that are queued for one client.
pub(crate) struct Inbox {
    client: Arc<Client>,
    /// Clients of `sentinel-port` receive no published messages.
    is_sentinel: bool,
    /// Whether `MONITOR` includes other nodes' commands. False on `cluster-port`, whose clients monitor each node separately.
    is_standalone: bool,
    /// Whether the client has missed a message, and so must get no later one before its connection closes.
    is_cut_off: AtomicBool,
    waiting: Mutex<Waiting>,
    /// Notified when a message arrives.
    bell: Notify,
}

#[derive(Default)]
struct Waiting {
    messages: VecDeque<Queued>,
    /// The size of the queued messages, excluding those that are being written.
    bytes: usize,
    writing: usize,
    unread: Unread,
}

struct Queued {
    message: Reply,
    /// Whether a `CLIENT TRACKING` invalidation was unsent when the message arrived. That one goes first, because the message may
    /// tell the client to read the key.
    follows_invalidation: bool,
}

impl PubSub {
    pub(crate) fn new(settings: Arc<Settings>) -> PubSub {
        PubSub {
            register: RwLock::default(),
            delivering: Mutex::default(),
            monitored: AtomicBool::new(false),
            subscribers: SubscriberCounts::default(),
            settings,
        }
    }

    /// Subscribes a client to a channel or pattern; false if it was subscribed already.
    pub(crate) fn subscribe(
        &self,
        id: u64,
        client: Arc<Client>,
        kind: Subscription,
        name: &Bytes,
    ) -> bool {
        // Copy the name, so that the subscription does not keep the client's read buffer alive.
        let name = &Bytes::copy_from_slice(name);
        let mut register = self.register.write();
        let subscriber = register.subscriber(id, client);
        let inbox = subscriber.inbox.clone();
        let added = subscriber.names.insert((kind, name.clone()));
        if added {
            self.count_subscription(&inbox, kind, name, 1);
            register.listeners(kind, name).insert(id, inbox);
        }
        added
    }

    /// Unsubscribes a client; false if it was not subscribed. The client keeps its inbox until
    /// [`PubSub::forget`].
    pub(crate) fn unsubscribe(&self, id: u64, kind: Subscription, name: &Bytes) -> bool {
        let mut register = self.register.write();
        let Some(subscriber) = register.clients.get_mut(&id) else {
            return false;
        };
        let removed = subscriber.names.remove(&(kind, name.clone()));
        if removed {
            self.count_subscription(&subscriber.inbox, kind, name, -1);
            register.take_out(id, kind, name);
        }
        removed
    }

    /// Starts `MONITOR` for a client.
    pub(crate) fn monitor(&self, id: u64, client: Arc<Client>) {
        let mut register = self.register.write();
        let inbox = register.subscriber(id, client).inbox.clone();
        if register.monitors.insert(id, inbox.clone()).is_none() && inbox.is_standalone {
            self.subscribers.adjust_count(Topic::Commands, 1);
        }
        self.monitored.store(true, Ordering::Relaxed);
    }

    pub(crate) fn stop_monitoring(&self, id: u64) {
        let mut register = self.register.write();
        let removed = register.monitors.remove(&id);
        if removed.is_some_and(|inbox| inbox.is_standalone) {
            self.subscribers.adjust_count(Topic::Commands, -1);
        }
        self.monitored
            .store(!register.monitors.is_empty(), Ordering::Relaxed);
    }

    /// Whether a `MONITOR` client on any node receives this node's commands.
    pub(crate) fn is_monitored(&self) -> bool {
        self.monitored.load(Ordering::Relaxed) || self.subscribers.has_monitor_clients()
    }

    /// Delivers `MONITOR` lines from another node.
    pub(crate) fn show_of_peer(&self, lines: &[Bytes]) {
        self.show_to(lines, |inbox| inbox.is_standalone);
    }

    fn show_to(&self, lines: &[Bytes], sees: fn(&Inbox) -> bool) {
        let (limit, register) = (self.limit(), self.register.read());
        for inbox in register.monitors.values().filter(|inbox| sees(inbox)) {
            for line in lines {
                inbox.put(Reply::Simple(line.clone()), &limit);
            }
        }
    }

    /// Adjusts the subscriber count that is shared with other nodes.
    fn count_subscription(&self, inbox: &Inbox, kind: Subscription, name: &Bytes, by: isize) {
        if !inbox.is_sentinel {
            self.subscribers.adjust_count(topic(kind, name), by);
        }
    }

    /// Returns the channels or patterns of the given kind to which client `id` is subscribed.
    pub(crate) fn subscriptions(&self, id: u64, kind: Subscription) -> Vec<Bytes> {
        let register = self.register.read();
        let subscriber = register.clients.get(&id);
        let names = subscriber
            .into_iter()
            .flat_map(|subscriber| subscriber.names.range((kind, Bytes::new())..));
        names
            .take_while(|(of, _)| *of == kind)
            .map(|(_, name)| name.clone())
            .collect()
    }

    /// The inbox of a client that has ever subscribed.
    pub(crate) fn inbox(&self, id: u64) -> Option<Arc<Inbox>> {
        Some(self.register.read().clients.get(&id)?.inbox.clone())
    }

    /// Removes a disconnected client. Returns whether it was ever a subscriber or monitor.
    pub(crate) fn forget(&self, id: u64) -> bool {
        if !self.register.read().clients.contains_key(&id) {
            return false;
        }
        self.stop_monitoring(id);
        self.end_subscriptions(id);
        self.register.write().clients.remove(&id);
        true
    }

    /// Unsubscribes a client that is closing, so that no `PUBLISH` counts it once it has its last reply.
    pub(crate) fn end_subscriptions(&self, id: u64) {
        let mut register = self.register.write();
        if let Some(subscriber) = register.clients.get_mut(&id) {
            let (inbox, names) = (
                subscriber.inbox.clone(),
                std::mem::take(&mut subscriber.names),
            );
            for (kind, name) in &names {
                self.count_subscription(&inbox, *kind, name, -1);
                register.take_out(id, *kind, name);
            }
        }
    }

    /// How many channels, patterns and shard channels have subscribers.
    pub(crate) fn counts(&self) -> [u64; 3] {
        let register = self.register.read();
        [
            register.channels.len(),
            register.patterns.len(),
            register.shards.len(),
        ]
        .map(|count| count as u64)
    }

    /// Disconnects subscribers that have been over the soft limit for too long. Call it about once
    /// a second: nothing else checks a subscriber that gets no more messages.
    pub(crate) fn check_limits(&self) {
        let limit = self.limit();
        for Subscriber { inbox, .. } in self.register.read().clients.values() {
            inbox.check(&mut inbox.waiting.lock(), &limit);
        }
    }

    fn limit(&self) -> OutputLimit {
        self.settings.config().pubsub_output_limit
    }

    /// Sends a Sentinel event to this node's subscribers, formatted for each. Except on `sentinel-port`, only subscriptions to
    /// the exact channel receive it: an application that subscribes to `*` expects only its own messages.
    pub(crate) fn send_sentinel_event(
        &self,
        channel: &'static str,
        text: impl Fn(&Session) -> Option<String>,
    ) {
        let news = |message: String| News {
            shard: false,
            channel: channel.into(),
            message: message.into(),
        };
        let (register, empty) = (self.register.read(), news(String::new()));
        for (pattern, inbox) in register.receivers(&empty) {
            let text = text(&inbox.client.state.lock().session);
            if let Some(text) =
                text.filter(|_| inbox.is_sentinel || pattern.is_none_or(|it| it == channel))
            {
                inbox.put(message_of(&news(text), pattern), &self.limit());
            }
        }
    }
}

impl LocalSubscribers for PubSub {
    fn cluster_subscriber_counts(&self) -> &SubscriberCounts {
        &self.subscribers
    }

    fn script_call_monitor_line(&self, db: Db, call: &Call) -> Option<Bytes> {
        self.is_monitored()
            .then(|| monitor::line_of_script(db, call))
    }

    fn send_monitor_lines(&self, lines: &[Bytes]) {
        self.show_to(lines, |_| true);
    }

    fn disconnect_all(&self) {
        let register = self.register.read();
        let listens = |it: &&Subscriber| !it.names.is_empty() && !it.inbox.is_sentinel;
        for subscriber in register.clients.values().filter(listens) {
            subscriber.inbox.is_cut_off.store(true, Ordering::Relaxed);
            subscriber.inbox.client.kill();
        }
    }

    fn count_matching_subscribers(&self, news: &News) -> usize {
        let register = self.register.read();
        let receivers = register.receivers(news);
        receivers.filter(|it| !it.1.is_sentinel).count()
    }

    fn deliver(&self, news: &News) -> usize {
        let register = self.register.read();
        if register.clients.is_empty() {
            return 0;
        }
        let receivers = register.receivers(news).filter(|it| !it.1.is_sentinel);
        let (limit, mut delivering) = (self.limit(), None);
        let mut received = 0;
        for (pattern, inbox) in receivers {
            delivering.get_or_insert_with(|| self.delivering.lock());
            inbox.put(message_of(news, pattern), &limit);
            received += 1;
        }
        received
    }

    fn answer_pubsub_query(&self, asked: &Listening) -> Reply {
        let register = self.register.read();
        match asked {
            Listening::Channels { shard, pattern } => {
                let fits =
                    |name: &&Bytes| pattern.as_ref().is_none_or(|it| glob::matches(it, name));
                let names = register.named(*shard).keys();
                Reply::array(names.filter(fits).cloned().map(Reply::Bulk))
            }
            Listening::Numbers { shard, channels } => {
                let count = |name| register.named(*shard).get(name).map_or(0, BTreeMap::len);
                Reply::array(channels.iter().map(|name| Reply::Int(count(name) as i64)))
            }
            Listening::Patterns => Reply::array(register.patterns.keys().cloned().map(Reply::Bulk)),
        }
    }
}

fn message_of(news: &News, pattern: Option<&Bytes>) -> Reply {
    let word = match pattern {
        Some(_) => "pmessage",
        None if news.shard => "smessage",
        None => "message",
    };
    let parts = pattern.into_iter().chain([&news.channel, &news.message]);
    let parts = [word.into()].into_iter().chain(parts.cloned());
    Reply::Push(parts.map(Reply::Bulk).collect())
}

impl Register {
    fn named(&self, shard: bool) -> &HashMap<Bytes, Listeners> {
        if shard { &self.shards } else { &self.channels }
    }

    /// Returns the subscriptions that match a message, each with its pattern if it has one.
    fn receivers<'a>(
        &'a self,
        news: &'a News,
    ) -> impl Iterator<Item = (Option<&'a Bytes>, &'a Arc<Inbox>)> {
        let names = self.named(news.shard);
        let named = names.get(&news.channel).map(|listeners| (None, listeners));
        let fitting = self
            .patterns
            .iter()
            .filter(|(pattern, _)| !news.shard && glob::matches(pattern, &news.channel))
            .map(|(pattern, listeners)| (Some(pattern), listeners));
        named
            .into_iter()
            .chain(fitting)
            .flat_map(|(pattern, listeners)| listeners.values().map(move |inbox| (pattern, inbox)))
    }

    fn subscriber(&mut self, id: u64, client: Arc<Client>) -> &mut Subscriber {
        let new = || Subscriber {
            inbox: Arc::new(Inbox::of(client)),
            names: BTreeSet::new(),
        };
        self.clients.entry(id).or_insert_with(new)
    }

    fn listeners(&mut self, kind: Subscription, name: &Bytes) -> &mut Listeners {
        match kind {
            Subscription::Channel => self.channels.entry(name.clone()).or_default(),
            Subscription::Shard => self.shards.entry(name.clone()).or_default(),
            Subscription::Pattern => self.patterns.entry(name.clone()).or_default(),
        }
    }

    fn take_out(&mut self, id: u64, kind: Subscription, name: &Bytes) {
        let listeners = self.listeners(kind, name);
        listeners.remove(&id);
        if listeners.is_empty() {
            match kind {
                Subscription::Channel => drop(self.channels.remove(name)),
                Subscription::Shard => drop(self.shards.remove(name)),
                Subscription::Pattern => drop(self.patterns.remove(name)),
            }
        }
    }
}

impl Inbox {
    fn of(client: Arc<Client>) -> Inbox {
        let is_sentinel = client.state.lock().session.is_sentinel;
        let is_standalone = client.state.lock().session.mode == ClientMode::Standalone;
        Inbox {
            client,
            is_standalone,
            is_sentinel,
            is_cut_off: AtomicBool::new(false),
            waiting: Mutex::default(),
            bell: Notify::new(),
        }
    }

    fn put(&self, message: Reply, limit: &OutputLimit) {
        if self.is_cut_off.load(Ordering::Relaxed) {
            return;
        }
        let mut waiting = self.waiting.lock();
        waiting.bytes = waiting.bytes.saturating_add(weight(&message));
        waiting.messages.push_back(Queued {
            message,
            follows_invalidation: self.client.mailbox.has_mail(),
        });
        self.check(&mut waiting, limit);
        if waiting.messages.len() == 1 {
            self.bell.notify_one();
        }
    }

    /// Disconnects the client if it exceeds its output limit, or lags while memory is exhausted.
    fn check(&self, waiting: &mut Waiting, limit: &OutputLimit) {
        let bytes = waiting.bytes.saturating_add(waiting.writing) as u64;
        let is_too_much = waiting.unread.is_too_much(bytes, limit);
        if is_too_much || waiting.bytes >= STEP && HEADROOM.is_exhausted() {
            // The queued messages will never be sent, so free them at once.
            waiting.messages = VecDeque::new();
            waiting.bytes = 0;
            let state = self.client.state.lock();
            let Session { id, addr, .. } = &state.session;
            tracing::info!(
                "Client id={id} addr={addr} closed for overcoming of output buffer limits."
            );
            drop(state);
            self.client.kill();
        }
    }

    /// Waits until a message arrives.
    pub(crate) async fn rung(&self) {
        self.bell.notified().await;
    }

    /// Dequeues messages until their size reaches `most`, with the invalidations that precede them. The messages count against
    /// the limit until [`Inbox::written`].
    pub(crate) fn take(&self, session: &Session, most: usize) -> Vec<Reply> {
        let mut waiting = self.waiting.lock();
        let mut taken = Vec::new();
        while waiting.writing < most
            && let Some(Queued {
                message,
                follows_invalidation,
            }) = waiting.messages.pop_front()
        {
            if follows_invalidation {
                self.client
                    .mailbox
                    .empty_into(session, &mut |it| taken.push(it));
            }
            let weight = weight(&message);
            waiting.bytes = waiting.bytes.saturating_sub(weight);
            waiting.writing = waiting.writing.saturating_add(weight);
            taken.push(message);
        }
        taken
    }

    /// Dequeues all messages for a reply, after all invalidations, since those that were held back may be older.
    pub(crate) fn take_all(&self, session: &Session) -> Vec<Reply> {
        let mut taken = Vec::new();
        self.client
            .mailbox
            .empty_into(session, &mut |it| taken.push(it));
        taken.extend(self.take(session, usize::MAX));
        self.written();
        taken
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.lock().messages.is_empty()
    }

    /// Stops counting dequeued messages against the Pub/Sub limit, once they are written or in the connection's output buffer.
    pub(crate) fn written(&self) {
        self.waiting.lock().writing = 0;
    }
}

fn weight(message: &Reply) -> usize {
    let bulk_len = |part: &Reply| match part {
        Reply::Bulk(text) => text.len(),
        _ => 0,
    };
    let text = match message {
        Reply::Push(parts) => parts.iter().map(bulk_len).sum(),
        Reply::Simple(line) => line.len(),
        _ => 0,
    };
    text.saturating_add(MESSAGE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::Clients;
    use redynamo_config::Sources;

    struct Stage {
        pubsub: PubSub,
        clients: Clients,
    }

    impl Stage {
        fn new(config: &str) -> Stage {
            let settings = Sources {
                stdin: Some(config.to_owned()),
                ..Sources::default()
            }
            .load()
            .unwrap();
            Stage {
                pubsub: PubSub::new(Arc::new(settings)),
                clients: Clients::default(),
            }
        }

        fn enter(&self, id: u64) -> Arc<Client> {
            self.clients.add(Session {
                id,
                ..Session::default()
            })
        }

        fn subscribe(&self, id: u64, kind: Subscription, name: &'static str) -> bool {
            let client = self.clients.get(id).unwrap_or_else(|| self.enter(id));
            self.pubsub.subscribe(id, client, kind, &name.into())
        }

        fn say(&self, channel: &'static str, message: &'static str) -> usize {
            self.pubsub.deliver(&News {
                shard: false,
                channel: channel.into(),
                message: message.into(),
            })
        }

        /// Returns the payloads of the messages that a client has received.
        fn received(&self, id: u64) -> Vec<String> {
            let inbox = self.pubsub.inbox(id).unwrap();
            let messages = inbox.take(&inbox.client.state.lock().session, usize::MAX);
            inbox.written();
            let last = |message: &Reply| match message {
                Reply::Push(parts) => match parts.last() {
                    Some(Reply::Bulk(text)) => String::from_utf8_lossy(text).into_owned(),
                    other => panic!("{other:?}"),
                },
                other => panic!("{other:?}"),
            };
            messages.iter().map(last).collect()
        }

        fn is_killed(&self, id: u64) -> bool {
            self.clients.get(id).unwrap().is_killed()
        }
    }

    #[test]
    fn subscribers_receive_messages_in_order_until_they_unsubscribe() {
        let stage = Stage::new("");
        assert!(stage.subscribe(1, Subscription::Channel, "a"));
        assert!(!stage.subscribe(1, Subscription::Channel, "a"));
        assert!(stage.subscribe(2, Subscription::Pattern, "a*"));
        assert!(stage.subscribe(1, Subscription::Pattern, "*"));
        assert_eq!(
            (
                stage.say("a", "1"),
                stage.say("ab", "2"),
                stage.say("b", "3")
            ),
            (3, 2, 1)
        );
        assert_eq!(
            stage.received(1),
            ["1", "1", "2", "3"],
            "once for each of its subscriptions that fit"
        );
        assert_eq!(stage.received(2), ["1", "2"]);
        assert!(
            stage
                .pubsub
                .unsubscribe(1, Subscription::Channel, &"a".into())
        );
        stage.pubsub.forget(2);
        assert_eq!(stage.say("a", "4"), 1);
        assert_eq!(stage.pubsub.counts(), [0, 1, 0]);
        stage.pubsub.forget(1);
        assert_eq!((stage.say("a", "5"), stage.pubsub.counts()), (0, [0, 0, 0]));
    }

    #[test]
    fn shard_channels_have_a_separate_namespace() {
        let stage = Stage::new("");
        stage.subscribe(1, Subscription::Shard, "a");
        stage.subscribe(2, Subscription::Channel, "a");
        stage.subscribe(3, Subscription::Pattern, "*");
        let news = News {
            shard: true,
            channel: "a".into(),
            message: "m".into(),
        };
        assert_eq!(stage.pubsub.deliver(&news), 1);
        assert_eq!(
            (
                stage.received(1),
                stage.received(2).len(),
                stage.received(3).len()
            ),
            (vec!["m".to_owned()], 0, 0)
        );
    }

    #[test]
    fn a_subscriber_over_the_hard_limit_is_disconnected() {
        let stage = Stage::new("client-output-buffer-limit pubsub 1000 0 0");
        stage.subscribe(1, Subscription::Channel, "a");
        let long: &'static str =
            "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx";
        for _ in 0..5 {
            stage.say("a", long);
        }
        assert!(!stage.is_killed(1));
        let inbox = stage.pubsub.inbox(1).unwrap();
        assert_eq!(
            inbox
                .take(&inbox.client.state.lock().session, usize::MAX)
                .len(),
            5
        );
        for _ in 0..2 {
            stage.say("a", long);
        }
        assert!(stage.is_killed(1), "what is being written counts");
    }

    #[test]
    fn only_a_subscriber_that_stays_over_the_soft_limit_is_disconnected() {
        let stage = Stage::new("client-output-buffer-limit pubsub 0 100 0");
        stage.subscribe(1, Subscription::Channel, "a");
        stage.subscribe(2, Subscription::Channel, "a");
        stage.say("a", "1");
        stage.say("a", "2");
        stage.received(2);
        std::thread::sleep(std::time::Duration::from_millis(2));
        stage.pubsub.check_limits();
        assert!(stage.is_killed(1) && !stage.is_killed(2));
    }
}
