//! Stores the ACL users, replicates them to all nodes, and reconciles them with the configuration files.
//!
//! A change is synced to disk and sent to every live node before the client's reply. Several times a second, nodes compare
//! digests and exchange all records if they differ, which updates nodes that were down. A joining node receives the records in
//! its handshake, and a starting node fetches them before it serves.
//!
//! At startup, a node applies only the edits made to its files since it last read them. So an outdated file does not revert
//! changes made in the cluster. Startup never removes a user.
//!
//! Users are not replicated like data, because a node needs all of them before its first command, even without a quorum.
//! Permissions are checked at the client's node; a script carries its user's name to the node that runs it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_128;

use super::spreading::{live_peers, sync_store};
use crate::clients::pubsub::PubSub;
use crate::clients::{Clients, client_facts};
use crate::observe::system::now_ms;
use redynamo_base::codec::{Decoded, Reader, put_bytes};
use redynamo_base::id::NodeId;
use redynamo_base::metrics;
use redynamo_commands::Session;
use redynamo_commands::acl::{
    CallSite, Declared, Denial, DenialLog, NO_FILE, PasswordHash, User, UserRecord, Users,
};
use redynamo_commands::core::facts::ClientFacts;
use redynamo_commands::core::session::{DEFAULT_USER, Subscription};
use redynamo_config::{self as config, Config, Settings};
use redynamo_node::CurrentNode;
use redynamo_peer::{ClientRequest, Request, Response};
use redynamo_replication::{CommandResult, StartedCommand};
use redynamo_resp::Reply;
use redynamo_storage::{Change, CommitTicket, Durability, Space, Store, StoreError};

/// Keys in [`Space::Node`]: the key range of ACL user records, and the digests of the configured users and of `requirepass`.
const RECORDS: (&[u8], &[u8]) = (b"user:", b"user;");
const DECLARED: &[u8] = b"declared-users";
const DECLARED_PASSWORD: &[u8] = b"declared-password";

/// How often nodes compare their users.
const COMPARE_EVERY: Duration = Duration::from_millis(250);

/// The hash of `requirepass`.
fn requirepass(config: &Config) -> Option<PasswordHash> {
    let password = config.requirepass.as_ref()?;
    Some(PasswordHash::of(password.as_str().as_bytes()))
}

/// Durably stores the ACL users that this node received when it joined a cluster.
pub fn store_joined_users(store: &dyn Store, records: &[UserRecord]) -> Result<(), StoreError> {
    if records.is_empty() {
        Ok(())
    } else {
        store.write(records.iter().map(row).collect(), Durability::Synced)
    }
}

fn row(record: &UserRecord) -> Change {
    let key = [RECORDS.0, blake3::hash(&record.name).as_bytes()].concat();
    Change::put(Space::Node, key, record.encode())
}

fn damaged(error: impl std::fmt::Display) -> StoreError {
    StoreError::Damaged(format!("cannot read the ACL users: {error}").into())
}

/// The users of this node, and the log of their refused commands.
pub(crate) struct Accounts {
    current: CurrentNode,
    settings: Arc<Settings>,
    clients: Arc<Clients>,
    pubsub: Arc<PubSub>,
    users: Users,
    /// Wakes blocked clients when users change.
    users_changed: watch::Sender<()>,
    /// Held while a change of users is on its way to the other nodes.
    spreading: tokio::sync::Mutex<()>,
    denials: DenialLog,
}

impl Accounts {
    pub(crate) fn new(
        current: &CurrentNode,
        settings: &Arc<Settings>,
        clients: &Arc<Clients>,
        pubsub: &Arc<PubSub>,
    ) -> Self {
        Self {
            current: current.clone(),
            settings: settings.clone(),
            clients: clients.clone(),
            pubsub: pubsub.clone(),
            users: Users::new(
                current.load().executor.env().random(),
                requirepass(&settings.config()),
            ),
            users_changed: watch::Sender::new(()),
            spreading: tokio::sync::Mutex::new(()),
            denials: DenialLog::default(),
        }
    }

    #[inline]
    pub(crate) fn users(&self) -> &Users {
        &self.users
    }

    pub(crate) fn denials(&self) -> &DenialLog {
        &self.denials
    }

    fn has_peers(&self) -> bool {
        !self.current.get().executor.view().load().is_sole_member()
    }

    /// Returns what `CONFIG GET requirepass` shows in a cluster, where another node may have set it; `None` on a single node.
    pub(crate) fn shown_cluster_password(&self) -> Option<&'static str> {
        let (user, _) = self
            .users
            .get(DEFAULT_USER.as_bytes())
            .filter(|_| self.has_peers())?;
        Some(if user.has_no_password() { "" } else { "***" })
    }

    /// Returns whether a user's passwords come from `CONFIG SET requirepass` in a cluster, and not from a line in a file.
    fn holds_cluster_password(&self, name: &Bytes) -> bool {
        name == DEFAULT_USER
            && self.has_peers()
            && self.users.has_record(name)
            && !self.settings.users().contains_key(name)
    }

    /// Tools write back what they have read, which must not change the password.
    pub(crate) fn without_echoed_password(&self, pairs: &[(Bytes, Bytes)]) -> Vec<(Bytes, Bytes)> {
        let is_echo = |(name, value): &&(Bytes, Bytes)| {
            name.eq_ignore_ascii_case(b"requirepass")
                && !value.is_empty()
                && self.shown_cluster_password().is_some_and(|it| value == it)
        };
        pairs.iter().filter(|it| !is_echo(it)).cloned().collect()
    }

    /// Applies `requirepass` after a `CONFIG SET` of `pairs`. In a cluster it then holds for all nodes.
    pub(crate) fn apply_requirepass(&self, pairs: &[(Bytes, Bytes)], before: &Config) {
        let config = self.settings.config();
        let is_changed = config.requirepass != before.requirepass;
        // The cluster's password may differ from this node's setting, so an unchanged value counts too.
        let is_named = pairs.iter().any(|(name, value)| {
            name.eq_ignore_ascii_case(b"requirepass")
                || name.eq_ignore_ascii_case(b"requirepass-file") && !value.is_empty()
        });
        if self.has_peers() && (is_changed || is_named) {
            self.users.set_cluster_password(requirepass(&config));
        } else if is_changed {
            self.users.set_requirepass(requirepass(&config));
        }
    }

    /// Returns a receiver that is notified of each change of users.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.users_changed.subscribe()
    }

    pub(crate) fn has_forbidden_subscription(&self, session: &Session) -> bool {
        let Some(user) = session.restricted().filter(|_| session.subscribed.any()) else {
            return false;
        };
        [
            Subscription::Channel,
            Subscription::Pattern,
            Subscription::Shard,
        ]
        .into_iter()
        .any(|kind| {
            let names = self.pubsub.subscriptions(session.id, kind);
            names
                .iter()
                .any(|name| !user.has_channel(name, kind == Subscription::Pattern))
        })
    }

    /// Closes the connections whose ACL user was deleted or lost access to a subscribed channel. `but` exempts the client that
    /// made the change, so that it receives its reply first.
    pub(crate) fn enforce(&self, but: Option<u64>) {
        self.users_changed.send_replace(());
        for client in self.clients.all() {
            let mut session = Session {
                closing: false,
                ..client.state.lock().session.clone()
            };
            session.catch_up(&self.users);
            if Some(session.id) != but
                && (session.closing || self.has_forbidden_subscription(&session))
            {
                self.clients.kill(&[session.id]);
            }
        }
    }

    /// Counts a denial and adds it to `ACL LOG`. For a failed login, `user` is the attempted name.
    pub(crate) fn log_denial(
        &self,
        session: &Session,
        user: &[u8],
        command: &str,
        denial: &Denial,
        context: CallSite,
    ) {
        metrics::ACCESS_DENIED.increment(denial.reason.word());
        // The denied command may come from a script whose client is connected to another node. Use the local client with this id
        // only if its address matches too; otherwise describe the client from the session.
        let known = self.clients.get(session.id).map(|it| client_facts(&it));
        let known = known
            .filter(|known| known.session.addr == session.addr)
            .unwrap_or_else(|| ClientFacts::of(session));
        let client = ClientFacts {
            session: session.clone(),
            last_command: command.to_owned(),
            ..known
        };
        let max_len = self.settings.config().acl_log_max_len;
        self.denials
            .add(denial, context, user, &client, now_ms(), max_len);
    }

    /// Reads the users that this node has stored.
    pub(crate) fn read_users(&self, store: &dyn Store) -> Result<(), StoreError> {
        let rows = store.range(Space::Node, RECORDS.0, RECORDS.1, usize::MAX)?;
        let records: Decoded<Vec<_>> = rows
            .into_iter()
            .map(|(_, raw)| UserRecord::read(&mut Reader::new(raw)))
            .collect();
        self.users.merge(&records.map_err(damaged)?);
        Ok(())
    }

    /// Writes the changed ACL user records to the store, or every record if `all` is set.
    pub(crate) fn store_users(&self, all: bool) -> Result<Option<CommitTicket>, StoreError> {
        let node = self.current.get();
        let submit = |records: Vec<&UserRecord>| {
            node.replica()
                .committer()
                .submit(records.into_iter().map(row), &[])
        };
        self.users.store(all, |records| {
            (!records.is_empty()).then(|| submit(records)).transpose()
        })
    }

    /// Merges and stores the user records received from a peer.
    pub(crate) fn merge_users(
        &self,
        records: &[UserRecord],
    ) -> Result<Option<CommitTicket>, StoreError> {
        let changed = self.users.merge(records);
        for record in changed.iter().filter(|record| record.is_in_conflict()) {
            let name = record.name.escape_ascii();
            tracing::warn!(
                "User '{name}' was changed on two nodes at once: it keeps only what both changes allow"
            );
        }
        if !changed.is_empty() {
            self.enforce(None);
        }
        self.store_users(false)
    }

    /// Holds back the reply to a command that changed users until the change is on this disk and at all live nodes.
    pub(crate) fn after_spreading(self: &Arc<Self>, reply: Reply) -> StartedCommand {
        let this = self.clone();
        StartedCommand::Later(self.current.get().executor.spawn_detached(async move {
            this.spread_users()
                .await
                .map_or_else(CommandResult::unknown_outcome, |()| reply.into())
        }))
    }

    pub(crate) async fn spread_users(&self) -> Result<(), StoreError> {
        // A concurrent call may already be sending this command's user changes; taking the lock waits until it has finished.
        let _turn = self.spreading.lock().await;
        let records = self.users.take_unsent();
        let stored = self.store_users(false);
        if records.is_empty() {
            return stored.map(drop);
        }
        let request = users_request(records, None);
        let peers = live_peers(&self.current).into_iter();
        join_all(peers.map(|peer| self.ask_about_users(peer, &request))).await;
        stored?;
        sync_store(&self.current.get()).await.unwrap_or(Ok(()))
    }

    /// Sends a request, merges the user records in the response, and returns the peer's digest.
    async fn ask_about_users(&self, peer: NodeId, request: &Request) -> Option<u128> {
        let time_limit = self.current.get().options().peer_timeout;
        let call = self.current.get().executor.env().call(peer, request);
        let Ok(Ok(Response::Users { records, digest })) = timeout(time_limit, call).await else {
            return None;
        };
        // Ignore a store failure: all user records are written again when the store is reopened.
        let _ = self.merge_users(&records);
        Some(digest)
    }

    async fn compare_users(self: Arc<Self>, peer: NodeId) {
        let request = users_request(Vec::new(), Some(self.users.digest()));
        let theirs = self.ask_about_users(peer, &request).await;
        if theirs.is_some_and(|theirs| theirs != self.users.digest()) {
            let request = users_request(self.users.records(), None);
            self.ask_about_users(peer, &request).await;
        }
    }

    /// Compares users with the other nodes for as long as this one runs. A cluster without users sends nothing.
    pub(crate) async fn keep_users_equal(self: Arc<Self>) {
        loop {
            sleep(COMPARE_EVERY).await;
            if self.users.digest() != 0 {
                for peer in live_peers(&self.current) {
                    tokio::spawn(self.clone().compare_users(peer));
                }
            }
        }
    }

    /// At startup, fetches the peers' users and then applies edits of the local configuration files.
    pub(crate) async fn take_up_users(
        self: &Arc<Self>,
        store: &dyn Store,
    ) -> Result<(), StoreError> {
        let peers = live_peers(&self.current).into_iter();
        join_all(peers.map(|peer| self.clone().compare_users(peer))).await;
        let declared = self.settings.users();
        let stored = store.get(Space::Node, DECLARED)?;
        let before = stored.map(read_digests).transpose().map_err(damaged)?;
        let mut noted = before.clone().unwrap_or_default();
        for (name, user) in declared {
            // A user whose digest has changed since the last start was edited in the configuration, and overwrites the cluster's
            // copy. Exception: if `acl-pubsub-default` is unset and the stored digest matches the same rules under `allchannels`,
            // only the default has changed, so keep that digest.
            let as_before = self.settings.user_with_all_channels(name);
            let as_before = as_before.filter(|user| noted.get(name) == Some(&digest(user)));
            noted.insert(name.clone(), digest(as_before.unwrap_or(user)));
            let edited = before
                .as_ref()
                .is_some_and(|before| before.get(name) != noted.get(name));
            if edited || !self.users.has_record(name) {
                self.users.put(name, user);
            } else if self
                .users
                .get(name)
                .is_none_or(|(known, _)| digest(&known) != digest(user))
            {
                let name = name.escape_ascii();
                tracing::warn!(
                    "User '{name}' differs from its line in this node's files: the cluster's version applies"
                );
            }
        }
        // Keep users that have disappeared from the configuration files. The cause may be a forgotten flag or an empty mount, and
        // removing `default` would disable authentication on all nodes.
        let absent = noted.keys().filter(|name| !declared.contains_key(*name));
        for name in absent.filter(|name| self.users.get(name).is_some()) {
            let name = name.escape_ascii();
            tracing::warn!(
                "User '{name}' is no longer in this node's files, but still exists in the cluster: run ACL LOAD or ACL DELUSER to remove it"
            );
        }
        // Apply a changed `requirepass` to the cluster's `default` user, but not a removed one: deleting it from one node's
        // configuration must not disable authentication on all nodes.
        let password = requirepass(&self.settings.config());
        let password_before = store.get(Space::Node, DECLARED_PASSWORD)?;
        let edited = password_before
            .as_ref()
            .is_some_and(|before| *before != password_digest(password));
        if edited && password.is_some() && !declared.contains_key(DEFAULT_USER.as_bytes()) {
            self.users.set_requirepass(password);
        }
        if edited && password.is_none() && self.users.is_open() {
            tracing::warn!(
                "This node had a requirepass at an earlier start and has none now: its clients need no password"
            );
        }
        // Keep the digests of users that the configuration no longer declares. Otherwise declaring such a user again would count
        // as an edit, and undo the `ACL` commands run since.
        self.note(DECLARED, write_digests(&noted));
        if password.is_some() || password_before.is_none() {
            self.note_declared_password();
        }
        if let Err(error) = self.spread_users().await {
            tracing::warn!("the users could not be stored: {error}");
        }
        Ok(())
    }

    /// Stores a digest of each ACL user declared in the configuration files, so that the next start can tell which users were
    /// edited.
    fn note_declared(&self, declared: &Declared) {
        let digests = declared.iter().map(|(name, it)| (name.clone(), digest(it)));
        self.note(DECLARED, write_digests(&digests.collect()));
    }

    fn note_declared_password(&self) {
        let digest = password_digest(requirepass(&self.settings.config()));
        self.note(DECLARED_PASSWORD, digest);
    }

    /// Stores under `key` a digest of the configured users or password, with which the next start detects edits. The user records
    /// are stored first; otherwise a crash could lose an edit that the digest marks as applied.
    fn note(&self, key: &'static [u8], value: Vec<u8>) {
        let row = Change::put(Space::Node, key, value);
        let submit = |_| self.current.get().replica().committer().submit([row], &[]);
        if let Err(error) = self.store_users(false).and_then(submit) {
            tracing::warn!("could not store the users from the configuration files: {error}");
        }
    }

    /// Implements `ACL LOAD`.
    pub(crate) fn load_acl_file(&self) -> Result<(), String> {
        let config = self.settings.config();
        let path = config.acl_file.as_ref().ok_or(NO_FILE)?;
        let declared = config::users::read_file(path, config.acl_all_channels)
            .map_err(|why| format!("ERR {why}"))?;
        declared
            .iter()
            .for_each(|(name, user)| self.users.put(name, user));
        for (name, user) in &self.users.all() {
            if declared.contains_key(name) {
                continue;
            }
            if self.holds_cluster_password(name) {
                self.users.put(name, &user.without_restrictions());
            } else {
                self.users.remove(name);
            }
        }
        self.note_declared(&declared);
        Ok(())
    }

    /// Implements `ACL SAVE`.
    pub(crate) fn save_acl_file(&self) -> Result<(), String> {
        let users = self.users_to_write().collect();
        config::users::write_file(self.settings.config().acl_file.as_ref().ok_or(NO_FILE)?, &users).map_err(|why| {
            tracing::warn!("ACL SAVE: {why}");
            "ERR There was an error trying to save the ACLs. Please check the server logs for more information"
        })?;
        self.note_declared(&users);
        Ok(())
    }

    /// `CONFIG REWRITE`, which writes the users too unless they have a file of their own.
    pub(crate) fn rewrite_with_users(&self) -> Result<(), String> {
        let has_file = self.settings.config().acl_file.is_some();
        let as_configured =
            User::unrestricted().with_password(requirepass(&self.settings.config()));
        let users = self
            .users_to_write()
            .filter(|(name, _)| !has_file && self.users.has_record(name))
            // A line for `default` would override later edits of `requirepass`.
            .filter(|(name, user)| !(self.holds_cluster_password(name) && *user == as_configured))
            .collect();
        self.settings.rewrite(&users)?;
        if !has_file {
            self.note_declared(&users);
        }
        self.note_declared_password();
        Ok(())
    }

    fn users_to_write(&self) -> impl Iterator<Item = (Bytes, User)> {
        self.users
            .all()
            .into_iter()
            .map(|(name, user)| (name, Arc::unwrap_or_clone(user)))
    }
}

fn digest(user: &User) -> u128 {
    xxh3_128(&user.encode())
}

fn password_digest(password: Option<PasswordHash>) -> Vec<u8> {
    password.map_or(Vec::new(), |hash| hash.as_bytes().to_vec())
}

fn write_digests(digests: &BTreeMap<Bytes, u128>) -> Vec<u8> {
    let mut raw = Vec::new();
    for (name, digest) in digests {
        put_bytes(&mut raw, name);
        raw.put_u128(*digest);
    }
    raw
}

fn read_digests(raw: Bytes) -> Decoded<BTreeMap<Bytes, u128>> {
    let mut reader = Reader::new(raw);
    let mut digests = BTreeMap::new();
    while reader.remaining() > 0 {
        digests.insert(reader.bytes()?, reader.u128()?);
    }
    Ok(digests)
}

fn users_request(records: Vec<UserRecord>, digest: Option<u128>) -> Request {
    Request::Client(ClientRequest::Users { records, digest })
}
