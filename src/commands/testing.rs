//! Fixtures for connection and node commands: a fake node, and a connection that returns encoded replies. `tests/differential`
//! also includes this file.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use bytes::{Bytes, BytesMut};

use redynamo_base::glob;
use redynamo_commands::acl::{Credential, DenialLog, NO_FILE, PasswordHash, Users};
use redynamo_commands::core::facts::{
    ClientFacts, ClusterFacts, FactTopic, Facts, Histogram, LatencyEvent, ReportedRole, RoleQuery,
    SentinelFacts, SlowEntry,
};
use redynamo_commands::core::host::{AclCommand, CommandQuery, Host, Pause};
use redynamo_commands::core::operator::HotkeysRequest;
use redynamo_commands::core::session::{ClientMode, Session, Subscription};
use redynamo_commands::core::spec::Handler;
use redynamo_commands::dynamo::operate::OperatorRequest;
use redynamo_commands::node::connection::WRONG_PASSWORD;
use redynamo_commands::node::pubsub::News;
use redynamo_commands::{Answer, Call, CommandError, Spec, acl, by_full_name, describe, resolve};
use redynamo_resp::{Reply, encode};

/// Splits a command line at whitespace.
pub fn args(command: &str) -> Vec<Bytes> {
    command
        .split_whitespace()
        .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
        .collect()
}

/// A fake node with a fixed clock, which records the requests that it receives.
#[derive(Default)]
pub struct FakeHost {
    pub users: Users,
    pub denials: DenialLog,
    pub others: Vec<ClientFacts>,
    pub facts: Facts,
    pub cluster: ClusterFacts,
    pub slow: Vec<SlowEntry>,
    pub histograms: Vec<Histogram>,
    pub latency: Vec<LatencyEvent>,
    pub killed: Mutex<Vec<u64>>,
    pub paused: Mutex<Option<Pause>>,
    pub stopping: AtomicBool,
    pub resets: AtomicUsize,
    pub saves: AtomicUsize,
    pub asked: Mutex<Option<OperatorRequest>>,
    pub refuses: AtomicBool,
    pub debug: &'static str,
    pub monitor: Mutex<Option<u64>>,
    pub subscribed: Mutex<BTreeSet<(Subscription, Bytes)>>,
}

impl Host for FakeHost {
    fn now_ms(&self) -> u64 {
        1_700_000_000_123
    }
    fn now_us(&self) -> u64 {
        1_700_000_000_123_456
    }
    fn random(&self, out: &mut [u8]) {
        out.fill(0xab);
    }
    fn databases(&self) -> u32 {
        16
    }
    fn find_command(&self, full_name: &[u8]) -> Option<&'static Spec> {
        by_full_name(full_name)
    }
    fn describe_commands(&self, query: CommandQuery, call: &Call) -> Answer {
        describe::run(query, call)
    }
    fn acl(&self, command: AclCommand, call: &Call, session: &Session) -> Answer {
        acl::run(command, call, session, &self.users, &self.denials, self)
    }
    fn has_user(&self, name: &[u8]) -> bool {
        self.users.get(name).is_some()
    }
    fn has_no_password(&self, name: &[u8]) -> bool {
        self.users
            .get(name)
            .is_some_and(|(user, _)| user.has_no_password())
    }
    fn needs_no_login(&self) -> bool {
        self.users.is_open()
    }
    fn load_users(&self) -> Result<(), String> {
        Err(NO_FILE.into())
    }
    fn save_users(&self) -> Result<(), String> {
        Err(NO_FILE.into())
    }
    fn authenticate(
        &self,
        _: &Call,
        session: &mut Session,
        user: &[u8],
        password: &[u8],
    ) -> Result<(), CommandError> {
        let password = Credential::Password(PasswordHash::of(password));
        if session.log_in(&self.users, user, password) {
            Ok(())
        } else {
            Err(WRONG_PASSWORD.into())
        }
    }
    fn clients(&self) -> Vec<ClientFacts> {
        self.others.clone()
    }
    fn has_client(&self, id: u64) -> bool {
        self.others.iter().any(|it| it.session.id == id)
    }
    fn kill(&self, clients: &[u64]) {
        self.killed.lock().unwrap().extend(clients);
    }
    fn pause(&self, pause: Option<Pause>) {
        *self.paused.lock().unwrap() = pause;
    }
    fn unblock(&self, client: u64, _: bool) -> bool {
        self.others
            .iter()
            .any(|other| other.session.id == client && other.blocked)
    }
    fn subscribe(&self, _: u64, kind: Subscription, name: &Bytes) -> bool {
        self.subscribed.lock().unwrap().insert((kind, name.clone()))
    }
    fn unsubscribe(&self, _: u64, kind: Subscription, name: &Bytes) -> bool {
        self.subscribed
            .lock()
            .unwrap()
            .remove(&(kind, name.clone()))
    }
    fn subscriptions(&self, _: u64, kind: Subscription) -> Vec<Bytes> {
        let all = self.subscribed.lock().unwrap();
        all.iter()
            .filter(|(of, _)| *of == kind)
            .map(|(_, name)| name.clone())
            .collect()
    }
    fn monitor(&self, client: u64, on: bool) {
        *self.monitor.lock().unwrap() = on.then_some(client);
    }
    fn messages(&self, _: &Session) -> Vec<Reply> {
        Vec::new()
    }
    fn publish(&self, _: News) -> usize {
        0
    }
    fn receivers_elsewhere(&self, _: &News) -> usize {
        0
    }
    fn config_get(&self, patterns: &[Bytes]) -> Vec<(String, String)> {
        let all = [
            ("maxmemory", "0"),
            ("maxclients", "10000"),
            ("port", "6379"),
        ];
        if *patterns == ["enable-debug-command"] {
            return vec![("enable-debug-command".into(), self.debug.into())];
        }
        let named = |name: &str| {
            patterns
                .iter()
                .any(|pattern| glob::matches(pattern, name.as_bytes()))
        };
        all.into_iter()
            .filter(|(name, _)| named(name))
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }
    fn config_set(&self, _: &Session, pairs: &[(Bytes, Bytes)]) -> Result<(), String> {
        match pairs.iter().find(|(name, _)| name != "maxmemory") {
            Some((name, _)) => Err(format!(
                "ERR Unknown option or number of arguments for CONFIG SET - '{}'",
                String::from_utf8_lossy(name)
            )),
            None => Ok(()),
        }
    }
    fn config_rewrite(&self) -> Result<(), String> {
        Err("ERR The server is running without a config file".into())
    }
    fn reset_stats(&self) {
        self.resets.fetch_add(1, Relaxed);
    }
    fn cluster(&self) -> ClusterFacts {
        self.cluster.clone()
    }
    fn role(&self, _: &Session, _: RoleQuery) -> ReportedRole {
        ReportedRole::Master
    }

    fn adopt_master_name(&self, _: &[u8]) -> bool {
        true
    }

    fn sentinel(&self, _: &Session) -> SentinelFacts {
        SentinelFacts::default()
    }
    fn facts(&self, _: &[FactTopic]) -> Facts {
        self.facts.clone()
    }
    fn slow_commands(&self, count: usize) -> Vec<SlowEntry> {
        self.slow.iter().take(count).cloned().collect()
    }
    fn slow_commands_len(&self) -> usize {
        self.slow.len()
    }
    fn reset_slow_commands(&self) {
        self.resets.fetch_add(1, Relaxed);
    }
    fn histograms(&self) -> Vec<Histogram> {
        self.histograms.clone()
    }
    fn latency_events(&self) -> Vec<LatencyEvent> {
        self.latency.clone()
    }
    fn reset_latency_events(&self, _: &[Bytes]) -> usize {
        self.latency.len()
    }
    fn allocator_report(&self) -> Option<String> {
        None
    }
    fn operate(&self, asked: &OperatorRequest) -> Result<Reply, String> {
        if self.refuses.load(Relaxed) {
            return Err("ERR not here".into());
        }
        *self.asked.lock().unwrap() = Some(asked.clone());
        Ok(Reply::ok())
    }
    fn hotkeys(&self, _: HotkeysRequest) -> Answer {
        Ok(Reply::Nil)
    }
    fn purge_memory(&self) {}
    fn save_in_background(&self, _: ClientMode) -> Result<(), CommandError> {
        self.saves.fetch_add(1, Relaxed);
        Ok(())
    }
    fn shutdown(&self, _: bool) {
        self.stopping.store(true, Relaxed);
    }
    fn abort_shutdown(&self) -> bool {
        self.stopping.swap(false, Relaxed)
    }
}

/// A connection to a [`FakeHost`].
pub struct Bench {
    pub host: FakeHost,
    pub session: Session,
}

impl Default for Bench {
    fn default() -> Bench {
        Bench::new()
    }
}

impl Bench {
    pub fn new() -> Bench {
        Bench {
            host: FakeHost::default(),
            session: session(true),
        }
    }

    pub fn with_password(password: &'static str) -> Bench {
        Bench {
            host: FakeHost {
                users: Users::new(0, Some(PasswordHash::of(password.as_bytes()))),
                ..FakeHost::default()
            },
            session: session(false),
        }
    }

    /// Runs `command` and returns the reply, encoded in the session's protocol.
    pub fn run(&mut self, command: &str) -> String {
        self.run_args(&args(command))
    }

    pub fn check(&mut self, command: &str, expected: &str) {
        assert_eq!(self.run(command), expected, "{command}");
    }

    pub fn check_args(&mut self, args: &[&str], expected: &str) {
        let args: Vec<Bytes> = args
            .iter()
            .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
            .collect();
        assert_eq!(self.run_args(&args), expected, "{args:?}");
    }

    /// Runs a command and returns the encoded reply.
    pub fn bytes(&mut self, args: &[Bytes]) -> Bytes {
        let reply = self.answer(args).unwrap_or_else(CommandError::into_reply);
        let mut out = BytesMut::new();
        if self.session.wants_reply() {
            encode(&reply, self.session.protocol, &mut out);
        }
        out.freeze()
    }

    fn run_args(&mut self, args: &[Bytes]) -> String {
        String::from_utf8(self.bytes(args).to_vec()).unwrap()
    }

    fn answer(&mut self, args: &[Bytes]) -> Answer {
        let spec = resolve(args)?;
        self.session.admits(spec)?;
        let call = Call { spec, args };
        match spec.run {
            Handler::Session(run) => run(&call, &mut self.session, &self.host),
            Handler::Node(run) => run(&call, &self.session, &self.host),
            _ => panic!("{} does not run on a connection or node", spec.full_name()),
        }
    }
}

fn session(authenticated: bool) -> Session {
    Session::new(
        5,
        "127.0.0.1:50000".into(),
        "127.0.0.1:6379".into(),
        authenticated,
    )
}
