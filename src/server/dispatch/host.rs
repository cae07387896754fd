//! Implements [`Host`], the interface through which commands access the server.

use bytes::Bytes;

use super::{Server, facts};
use crate::clients::client_facts;
use crate::observe::system;
use crate::steering::slots::cluster_facts;
use crate::upkeep::file_limit;
use redynamo_base::memory::max_clients;
use redynamo_commands::core::facts::{
    ClientFacts, ClusterFacts, FactTopic, Facts, Histogram, LatencyEvent, ReportedRole, RoleQuery,
    SentinelFacts, SlowEntry,
};
use redynamo_commands::core::host::{AclCommand, CommandQuery, Host, Pause};
use redynamo_commands::core::operator::HotkeysRequest;
use redynamo_commands::core::session::{ClientMode, Subscription};
use redynamo_commands::dynamo::operate::OperatorRequest;
use redynamo_commands::node::pubsub::News;
use redynamo_commands::{Answer, Call, CommandError, Session, Spec, acl, by_full_name, describe};
use redynamo_executor::tracking::InvalidationDelay;
use redynamo_resp::Reply;

impl Host for Server {
    fn now_ms(&self) -> u64 {
        system::now_ms()
    }

    fn now_us(&self) -> u64 {
        system::wall().as_micros() as u64
    }

    fn random(&self, out: &mut [u8]) {
        if let Err(error) = getrandom::fill(out) {
            tracing::warn!("could not get random bytes from the kernel: {error}");
        }
    }

    fn databases(&self) -> u32 {
        self.node().options().databases.into()
    }

    fn find_command(&self, full_name: &[u8]) -> Option<&'static Spec> {
        by_full_name(full_name)
    }

    fn describe_commands(&self, query: CommandQuery, call: &Call) -> Answer {
        describe::run(query, call)
    }

    fn acl(&self, command: AclCommand, call: &Call, session: &Session) -> Answer {
        let (users, denials) = (self.accounts.users(), self.accounts.denials());
        acl::run(command, call, session, users, denials, self)
    }

    fn has_user(&self, name: &[u8]) -> bool {
        self.accounts.users().get(name).is_some()
    }

    fn has_no_password(&self, name: &[u8]) -> bool {
        let found = self.accounts.users().get(name);
        found.is_some_and(|(user, _)| user.has_no_password())
    }

    fn needs_no_login(&self) -> bool {
        self.accounts.users().is_open()
    }

    fn load_users(&self) -> Result<(), String> {
        self.accounts.load_acl_file()
    }

    fn save_users(&self) -> Result<(), String> {
        self.accounts.save_acl_file()
    }

    fn authenticate(
        &self,
        call: &Call,
        session: &mut Session,
        user: &[u8],
        password: &[u8],
    ) -> Result<(), CommandError> {
        self.logins.log_in(call, session, user, password)
    }

    fn clients(&self) -> Vec<ClientFacts> {
        let clients = self.clients.all();
        clients.iter().map(|client| client_facts(client)).collect()
    }

    fn has_client(&self, id: u64) -> bool {
        self.clients.get(id).is_some()
    }

    fn kill(&self, clients: &[u64]) {
        self.clients.kill(clients);
        clients
            .iter()
            .for_each(|id| self.pubsub.end_subscriptions(*id));
    }

    fn pause(&self, pause: Option<Pause>) {
        self.pause.set(pause);
    }

    /// Unblocks a client. A client in `WAIT` cannot be unblocked.
    fn unblock(&self, client: u64, with_error: bool) -> bool {
        let client = self.clients.get(client);
        let unblock = client.and_then(|client| client.state.lock().unblock.take());
        unblock.is_some_and(|unblock| unblock.wake.send(with_error).is_ok())
    }

    fn subscribe(&self, client: u64, kind: Subscription, name: &Bytes) -> bool {
        let entry = self.clients.get(client);
        entry.is_some_and(|entry| self.pubsub.subscribe(client, entry, kind, name))
    }

    fn unsubscribe(&self, client: u64, kind: Subscription, name: &Bytes) -> bool {
        self.pubsub.unsubscribe(client, kind, name)
    }

    fn subscriptions(&self, client: u64, kind: Subscription) -> Vec<Bytes> {
        self.pubsub.subscriptions(client, kind)
    }

    fn monitor(&self, client: u64, on: bool) {
        match self.clients.get(client) {
            Some(known) if on => self.pubsub.monitor(client, known),
            _ => self.pubsub.stop_monitoring(client),
        }
    }

    fn messages(&self, session: &Session) -> Vec<Reply> {
        let Some(inbox) = self.pubsub.inbox(session.id).filter(|it| !it.is_empty()) else {
            return Vec::new();
        };
        // The replies that they were held back for precede this one.
        if !session.executes
            && session
                .tracking
                .as_ref()
                .is_some_and(|it| it.options.redirect.is_none())
        {
            self.tracking
                .delay_invalidations(session.id, InvalidationDelay::Nothing);
        }
        inbox.take_all(session)
    }

    fn publish(&self, news: News) -> usize {
        self.node().executor.publisher().publish(news)
    }

    fn receivers_elsewhere(&self, news: &News) -> usize {
        let node = self.current.load();
        node.executor.publisher().count_remote_subscribers(news)
    }

    fn config_get(&self, patterns: &[Bytes]) -> Vec<(String, String)> {
        let mut found = self.settings.get(patterns);
        for (name, text) in &mut found {
            if name.eq_ignore_ascii_case("maxclients") {
                let config = self.settings.config();
                *text = max_clients(config.maxmemory, config.maxclients).to_string();
            } else if name.eq_ignore_ascii_case("requirepass")
                && let Some(shown) = self.accounts.shown_cluster_password()
            {
                shown.clone_into(text);
            }
        }
        found
    }

    fn config_set(&self, session: &Session, pairs: &[(Bytes, Bytes)]) -> Result<(), String> {
        check_files(pairs)?;
        let pairs = &self.accounts.without_echoed_password(pairs);
        self.cluster_settings.change(session, pairs, || {
            let before = self.settings.config().clone();
            // As in Redis, setting a TLS option reloads the files even if its value is unchanged.
            let names_tls = pairs
                .iter()
                .any(|(name, _)| name.to_ascii_lowercase().starts_with(b"tls-"));
            let changed = self.settings.set_if(pairs, |config| {
                if names_tls || config.tls != before.tls {
                    self.tls
                        .configure(&config.tls)
                        .map_err(|why| format!("Unable to update TLS configuration: {why}"))?;
                }
                Ok(())
            })?;
            self.accounts.apply_requirepass(pairs, &before);
            Ok(changed)
        })
    }

    fn config_rewrite(&self) -> Result<(), String> {
        self.cluster_settings
            .rewrite(|| self.accounts.rewrite_with_users())
    }

    fn reset_stats(&self) {
        self.stats.reset();
        self.user_meters.reset();
        redynamo_base::metrics::reset();
        self.sampler.samples().restart_peaks();
    }

    fn cluster(&self) -> ClusterFacts {
        cluster_facts(&self.node())
    }

    fn role(&self, session: &Session, query: RoleQuery) -> ReportedRole {
        self.sentinel.role(session, query)
    }

    fn adopt_master_name(&self, name: &[u8]) -> bool {
        self.sentinel.adopt_name(name)
    }

    fn sentinel(&self, session: &Session) -> SentinelFacts {
        self.sentinel.facts(session)
    }

    fn facts(&self, wanted: &[FactTopic]) -> Facts {
        facts::of(self, wanted)
    }

    fn slow_commands(&self, count: usize) -> Vec<SlowEntry> {
        self.slow.latest(count)
    }

    fn slow_commands_len(&self) -> usize {
        self.slow.len()
    }

    fn reset_slow_commands(&self) {
        self.slow.reset();
    }

    fn histograms(&self) -> Vec<Histogram> {
        if self.settings.config().latency_tracking {
            facts::histograms(&self.stats)
        } else {
            Vec::new()
        }
    }

    fn latency_events(&self) -> Vec<LatencyEvent> {
        self.spikes.events()
    }

    fn reset_latency_events(&self, names: &[Bytes]) -> usize {
        self.spikes.reset(names)
    }

    fn allocator_report(&self) -> Option<String> {
        Some(system::allocator_report())
    }

    fn purge_memory(&self) {
        system::purge();
    }

    fn save_in_background(&self, mode: ClientMode) -> Result<(), CommandError> {
        self.start_save(mode).map(drop)
    }

    fn hotkeys(&self, request: HotkeysRequest) -> Answer {
        self.key_costs.answer(request)
    }

    fn operate(&self, asked: &OperatorRequest) -> Result<Reply, String> {
        self.admin.answer_operator(self, asked)
    }

    fn shutdown(&self, now: bool) {
        if now {
            self.handover.skip();
        }
        self.shutdown.notify_one();
    }

    /// A shutdown cannot be aborted, because the peers are asked to take over immediately.
    fn abort_shutdown(&self) -> bool {
        false
    }
}

/// Rejects a `maxclients` that the limit of open files cannot support.
fn check_files(pairs: &[(Bytes, Bytes)]) -> Result<(), String> {
    let wanted = pairs
        .iter()
        .rfind(|(name, _)| name.eq_ignore_ascii_case(b"maxclients"));
    let Some(wanted) = wanted.and_then(|(_, value)| str::from_utf8(value).ok()?.parse().ok())
    else {
        return Ok(());
    };
    let most = file_limit::allow_clients(wanted);
    if most >= wanted {
        return Ok(());
    }
    Err(format!(
        "ERR CONFIG SET failed (possibly related to argument 'maxclients') - The operating system is not able to handle the \
         specified number of clients, try with {most}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::CONNECTION_BYTES;
    use crate::testing::{run, server, server_and_store};
    use redynamo_commands::find;
    use redynamo_replication::shared::throttle::ThrottleReason;
    use redynamo_storage::SyncPolicy;

    fn set(server: &Server, name: &'static str, value: &'static str) -> Result<(), String> {
        server.config_set(
            &Session::default(),
            &[(
                Bytes::from_static(name.as_bytes()),
                Bytes::from_static(value.as_bytes()),
            )],
        )
    }

    fn accepts(server: &Server, user: &[u8], password: &[u8]) -> bool {
        let call = Call {
            spec: find(b"auth").unwrap(),
            args: &[],
        };
        server
            .authenticate(&call, &mut Session::default(), user, password)
            .is_ok()
    }

    #[test]
    fn a_password_must_match_exactly() {
        let server = server_and_store("requirepass hush").0;
        assert!(!server.accounts.users().is_open());
        assert!(accepts(&server, b"default", b"hush"));
        for wrong in ["", "hus", "hush ", "Hush", "hushhush"] {
            assert!(!accepts(&server, b"default", wrong.as_bytes()), "{wrong}");
        }
        assert!(!accepts(&server, b"other", b"hush"));
    }

    #[test]
    fn without_requirepass_the_default_user_accepts_any_password() {
        let server = server();
        assert!(server.accounts.users().is_open());
        assert!(accepts(&server, b"default", b"anything"));
        assert!(!accepts(&server, b"other", b"anything"));
        set(&server, "requirepass", "new").unwrap();
        assert!(!accepts(&server, b"default", b"anything"));
    }

    #[test]
    fn config_set_applies_to_running_components() {
        let server = server();
        let executor = server.node().executor.clone();
        set(&server, "appendfsync", "always").unwrap();
        assert_eq!(executor.replica().committer().policy(), SyncPolicy::Always);
        set(&server, "write-quorum", "3").unwrap();
        assert_eq!(
            (
                executor.quorums().min_configured_w(&[]),
                server.settings.config().read_quorum
            ),
            (3, 2)
        );
        set(&server, "background-throttle", "no").unwrap();
        executor.background_throttle().recompute_rate();
        assert_eq!(
            executor.background_throttle().current_rate().reason,
            ThrottleReason::Unlimited
        );
        set(&server, "slowlog-max-len", "0").unwrap();
        let args = [Bytes::from_static(b"get")].into_iter().collect();
        let held = server.slow.hold(find(b"get"), &args).unwrap();
        server.slow.note(
            held,
            std::time::Duration::from_secs(1),
            &Session::default(),
            Vec::new,
        );
        assert_eq!(server.slow_commands_len(), 0);
        assert!(set(&server, "write-quorum", "4").is_err());
        assert_eq!(
            executor.quorums().min_configured_w(&[]),
            3,
            "what is refused changes nothing"
        );
    }

    #[test]
    fn database_quorums_survive_a_change_of_the_default() {
        let server = server();
        let write_of = |db: u8| {
            server
                .node()
                .executor
                .quorums()
                .configured_w(redynamo_base::id::Db(db))
        };
        set(&server, "database-quorum", "3 1 3").unwrap();
        assert_eq!((write_of(3), write_of(2)), (3, 2));
        set(&server, "write-quorum", "1").unwrap();
        assert_eq!((write_of(3), write_of(2)), (3, 1));
        set(&server, "database-quorum", "2 3 3").unwrap();
        assert_eq!((write_of(3), write_of(2)), (3, 3));
        assert!(set(&server, "database-quorum", "3 1 17").is_err());
        assert_eq!(write_of(3), 3, "what is refused changes nothing");
        set(&server, "database-quorum", "").unwrap();
        assert_eq!((write_of(3), write_of(2)), (1, 1));
    }

    #[test]
    fn clients_are_listed_with_their_latest_state_and_can_be_killed() {
        let server = server();
        let session = Session::new(server.clients.next_id(), "c:1".into(), "s:2".into(), true);
        let client = server.clients.add(session);
        {
            let mut state = client.state.lock();
            (state.query_buffer, state.output_peak, state.last) = (100, 1000, find(b"get"));
        }
        let all = server.clients();
        let facts = all.first().unwrap();
        assert_eq!(
            (all.len(), facts.session.id, facts.last_command.as_str()),
            (1, 1, "get")
        );
        assert_eq!((facts.query_buffer, facts.output_buffer_peak), (100, 1000));
        assert_eq!(facts.total_memory, CONNECTION_BYTES + 1100);
        server.kill(&[1, 77]);
        assert!(client.is_killed());
    }

    /// Returns the future's output if it is ready.
    fn at_once<T>(future: impl Future<Output = T>) -> Option<T> {
        use futures_util::FutureExt;
        future.now_or_never()
    }

    #[test]
    fn reset_stats_clears_the_statistics() {
        let server = server();
        run(&server, "get k");
        run(&server, "nonsense");
        assert_eq!(
            (
                server.stats.total_calls(),
                server.stats.total(|all| &all.unknown_commands)
            ),
            (1, 1)
        );
        server.reset_stats();
        let stats = server.facts(&[FactTopic::Stats]).stats;
        assert_eq!(
            (stats.commands, stats.keyspace_misses, stats.error_replies),
            (0, 0, 0)
        );
        assert!(server.histograms().is_empty());
    }

    #[test]
    fn a_shutdown_request_notifies_the_server_and_cannot_be_aborted_afterwards() {
        let server = server();
        server.shutdown(false);
        assert!(at_once(server.shutdown.notified()).is_some());
        assert!(!server.abort_shutdown());
    }
}
