//! An in-memory replica that runs commands and exchanges changes with other such replicas. Used by unit tests, and included by
//! `tests/differential` for comparison with Redis.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use redynamo_base::glob;
use redynamo_base::id::{ActorId, ClusterId, Db, Partition, Region};
use redynamo_base::kind::{Kind, RowRole};
use redynamo_causality::context::{ContextKey, ContextSigner};
use redynamo_causality::{Cell, Clock, Dot, Hlc, Moment, RowChange};
use redynamo_commands::core::errors::DB_OUT_OF_RANGE;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::core::spec::{ClusterCall, Handler};
use redynamo_commands::events::{self, Event};
use redynamo_commands::generic::swap::{SwapVolume, TakenKey};
use redynamo_commands::script_host::verify::{forbidden, may_call, verify};
use redynamo_commands::scripting::{
    NO_SCRIPT, NO_SCRIPT_TO_SHOW, Script, ScriptCall, ScriptingSubcommand,
};
use redynamo_commands::{Call, CommandError, Prefixed, Session, resolve};
use redynamo_lua::{self as lua, Called, Program};
use redynamo_model::draft::Remnant;
use redynamo_model::key_reader::{RowPage, kind_of_head};
use redynamo_model::{
    Draft, DraftContext, Fault, Fencing, KeyReader, ReplicaBacking, RowKey, RowSource, View,
    reindex, summarize,
};
use redynamo_resp::{Reply, inline};
use redynamo_ring::partition::Partitions;

use super::testing::FakeHost;

const DATABASES: u8 = 16;

/// One database's rows, causal clock and last issued dot counter.
#[derive(Default)]
struct Rows {
    cells: BTreeMap<Bytes, Arc<Cell>>,
    clock: Clock,
    counter: u64,
    draws: u64,
}

impl RowSource for Rows {
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        Ok(self.shown(row))
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let names: Vec<Bytes> = self
            .cells
            .range(from.clone()..to.clone())
            .map(|(row, _)| row.clone())
            .collect();
        let next = names.get(limit).cloned();
        let rows = names
            .into_iter()
            .take(limit)
            .filter(|row| !RowKey::is_head(row));
        let shown = rows
            .map(|row| (row.clone(), self.shown(&row)))
            .filter(|(_, cell)| !cell.is_empty());
        Ok((shown.collect(), next))
    }

    fn region_clock(&self, _: &[u8]) -> Clock {
        self.clock.clone()
    }

    fn next_random(&mut self) -> u64 {
        self.draws += 1;
        self.draws.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

impl Rows {
    /// Returns a row without the versions hidden by the range tombstone in its key's head row.
    fn shown(&self, row: &Bytes) -> Arc<Cell> {
        let mut cell = self.cells.get(row).cloned().unwrap_or_default();
        if let Some(head) = RowKey::head_of(row)
            .filter(|head| head != row)
            .and_then(|head| self.cells.get(&head))
            && let Some(hides) = head.tombstoned_dots()
        {
            Arc::make_mut(&mut cell).retain(|version| !hides.contains(version.dot));
        }
        cell
    }

    /// Applies row changes without locking, head rows first, then recomputes the keys' element counts.
    fn take_in(&mut self, changes: &[(Bytes, RowChange)]) {
        let (heads, others): (Vec<_>, Vec<_>) =
            changes.iter().partition(|(row, _)| RowKey::is_head(row));
        let mut keys = BTreeSet::new();
        for (row, change) in heads.into_iter().chain(others) {
            let head = RowKey::head_of(row).expect("a row key");
            let hides = self
                .cells
                .get(&head)
                .and_then(|head| head.tombstoned_dots().map(|hides| hides.into_owned()));
            let mut cell = Cell::clone(&self.shown(row));
            let before = cell.clone();
            cell.apply(
                &mut self.clock,
                hides.as_ref().filter(|_| head != *row),
                change,
            );
            if head == *row && summarize::added_tombstones(&before, &cell).next().is_some() {
                let clear = summarize::added_tombstone_union(&before, &cell);
                for (row, cell) in reindex::index_updates_for_key(self, &head, clear.as_ref(), None)
                    .expect("rows in memory")
                {
                    if cell.is_empty() {
                        self.cells.remove(&row)
                    } else {
                        self.cells.insert(row, cell)
                    };
                }
                let mut summary = summarize::summary_with_zero_counts(&before, &cell);
                summary.hidden = summary
                    .hidden
                    .filter(|_| self.rows_of(&head).next().is_some());
                cell.set_summary(Some(Box::new(summary)));
            }
            if let Some((tag, _)) = RowKey::tag_and_element(row) {
                let index = |cell: &Cell| summarize::index_row_of(&head, tag, row, cell);
                index(&before)
                    .into_iter()
                    .for_each(|(row, _)| drop(self.cells.remove(&row)));
                index(&cell)
                    .into_iter()
                    .for_each(|(row, cell)| drop(self.cells.insert(row, Arc::new(cell))));
            }
            if cell.has_nothing_to_store() {
                self.cells.remove(row)
            } else {
                self.cells.insert(row.clone(), Arc::new(cell))
            };
            keys.insert(head);
        }
        keys.into_iter().for_each(|head| self.count(head));
    }

    fn rows_of(&self, head: &Bytes) -> impl Iterator<Item = &Bytes> {
        self.cells
            .range(head.clone()..RowKey::key_upper_bound(head))
            .map(|(row, _)| row)
            .skip_while(|row| RowKey::is_head(row))
    }

    fn count(&mut self, head: Bytes) {
        let mut cell = Cell::clone(&self.shown(&head));
        let mut summary = summarize::summary_with_zero_counts(&cell, &cell);
        for row in self.rows_of(&head).cloned().collect::<Vec<_>>() {
            summarize::add_row_to_summary(&mut summary, &row, &self.shown(&row), |_, _| 0);
        }
        cell.set_summary(Some(Box::new(summary)));
        if cell.has_nothing_to_store() {
            self.cells.remove(&head)
        } else {
            self.cells.insert(head, Arc::new(cell))
        };
    }
}

fn one_partition() -> Partitions {
    Partitions::new(1).expect("one is a number of partitions")
}

struct Nobody;

impl lua::Overseer for Nobody {
    fn must_end(&self) -> Option<&'static str> {
        None
    }
}

/// A script host that commits each command separately.
struct Plain<'a> {
    replica: &'a mut TestReplica,
    read_only: bool,
}

impl lua::ScriptHost for Plain<'_> {
    fn call(&mut self, args: &[Bytes]) -> Called {
        Called::Answered(match verify(args, self.read_only) {
            Ok(_) => self.replica.call(args),
            Err(refused) => refused,
        })
    }

    fn may_call(&mut self, args: &[Bytes]) -> Option<bool> {
        may_call(None, args, self.replica.session.db)
    }
}

/// A row that changed.
pub type News = (Db, Bytes, RowChange);

/// An in-memory replica that holds all partitions.
pub struct TestReplica {
    pub backing: ReplicaBacking,
    /// The actor id under which this replica writes.
    pub actor: ActorId,
    /// The shares up to this dot counter are not extended.
    forgot: u64,
    fencing: Fencing,
    pub may_be_partitioned: bool,
    /// Wall time in milliseconds.
    pub now: u64,
    /// The session of the only client.
    pub session: Session,
    /// Serves the commands that access node state instead of data.
    host: FakeHost,
    /// Changes not yet sent to another replica.
    untold: Vec<News>,
    databases: BTreeMap<Db, Rows>,
    stamps: Hlc,
    sealer: ContextSigner,
    scripts: BTreeMap<Bytes, Program>,
}

impl TestReplica {
    pub fn new(actor: u64) -> TestReplica {
        if cfg!(test) {
            redynamo_base::limits::shrink_in_this_thread();
        }
        TestReplica {
            actor: ActorId(actor),
            backing: ReplicaBacking::Owners,
            now: 1_000_000,
            forgot: 0,
            fencing: Fencing::Unfenced,
            may_be_partitioned: false,
            session: Session::new(1, String::new(), String::new(), true),
            host: FakeHost::default(),
            untold: Vec::new(),
            databases: BTreeMap::new(),
            scripts: BTreeMap::new(),
            stamps: Hlc::default(),
            sealer: ContextSigner {
                cluster: ClusterId(1),
                key: ContextKey::derive(b"harness"),
            },
        }
    }

    /// Runs a command in inline syntax.
    pub fn run(&mut self, line: &str) -> Reply {
        self.call(&inline::split(line.as_bytes()).expect("balanced quotes"))
    }

    pub fn call(&mut self, args: &[Bytes]) -> Reply {
        self.answer(args).unwrap_or_else(CommandError::into_reply)
    }

    /// Runs a write command and returns its keyspace events.
    pub fn events_of(&mut self, line: &str) -> Vec<Event> {
        let args = inline::split(line.as_bytes()).expect("balanced quotes");
        let spec = resolve(&args).expect("a command");
        let Handler::Write(run) = spec.run else {
            return Vec::new();
        };
        let call = Call { spec, args: &args };
        let events = self.edit(self.session.db, |draft| {
            draft.editor().set_savepoint();
            run(&call, draft)?;
            Ok(events::of(&call, draft))
        });
        events.unwrap_or_default()
    }

    /// Makes later writes those of a cluster's node: steps if it has the owners, and otherwise unfenced.
    pub fn rest_on(&mut self, backing: ReplicaBacking) {
        if std::mem::replace(&mut self.backing, backing) != ReplicaBacking::Owners {
            self.forgot = self.rows(self.session.db).counter;
        }
        self.fencing = match backing {
            ReplicaBacking::Owners => Fencing::Serial,
            _ => Fencing::Unfenced,
        };
    }

    /// Sends all unsent changes to `other`.
    pub fn send_to(&mut self, other: &mut TestReplica) {
        other.receive(&self.news());
    }

    /// Returns the row changes made since the last call, for a test to deliver to another replica.
    pub fn news(&mut self) -> Vec<News> {
        std::mem::take(&mut self.untold)
    }

    /// Applies changes from another replica.
    pub fn receive(&mut self, news: &[News]) {
        for (db, row, change) in news.iter().cloned() {
            self.databases
                .entry(db)
                .or_default()
                .take_in(&[(row, change)]);
        }
    }

    /// Returns the stored versions of a key in the selected database.
    pub fn cell(&mut self, key: &str) -> Arc<Cell> {
        let row = RowKey::head(self.session.db, key.as_bytes());
        self.rows(self.session.db)
            .read_row(&row)
            .unwrap_or_default()
    }

    /// Returns the causal clock of the selected database.
    pub fn clock(&mut self) -> Clock {
        self.rows(self.session.db).clock.clone()
    }

    fn answer(&mut self, args: &[Bytes]) -> Result<Reply, CommandError> {
        let spec = resolve(args)?;
        let call = Call { spec, args };
        match spec.run {
            Handler::Read(run) => self.view(self.session.db, |view| run(&call, view)),
            Handler::Write(run) => {
                let reply = self.edit(self.session.db, |draft| run(&call, draft))?;
                // No other client can supply data, so a blocking command times out immediately.
                let waits = spec.waits.filter(|_| self.session.multi.is_none());
                let waits =
                    waits.is_some_and(|waits| matches!((waits.timeout)(&call), Ok(Some(_))));
                Ok(if waits && reply == Reply::Nil {
                    Reply::NilArray
                } else {
                    reply
                })
            }
            Handler::Cluster(run) => self.sweep(run(&call, &self.session)?),
            Handler::Prefix(options) => self.answer(Prefixed::parse(&call, options)?.inner.args),
            Handler::Script(run) => self.script(run(&call)?, args),
            Handler::Session(run) => run(&call, &mut self.session, &self.host),
            Handler::Node(run) => run(&call, &self.session, &self.host),
            Handler::Container => {
                unreachable!("a container without a subcommand has a wrong number of arguments")
            }
        }
    }

    fn rows(&mut self, db: Db) -> &mut Rows {
        self.databases.entry(db).or_default()
    }

    /// Calls `run` with a read-only view of a database.
    pub fn view<T>(&mut self, db: Db, run: impl FnOnce(&mut View) -> T) -> T {
        let moment = Moment {
            now: self.now,
            stamp: self.stamps.last(),
        };
        let rows = self.databases.entry(db).or_default();
        run(&mut View::new(rows, &self.sealer, db, moment))
    }

    fn edit<T>(
        &mut self,
        db: Db,
        run: impl FnOnce(&mut Draft) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let moment = self.stamps.tick(self.now);
        let region = Region {
            db,
            partition: Partition(0),
        };
        let rows = self.databases.entry(db).or_default();
        let before = rows.counter;
        let context = DraftContext {
            region,
            partitions: one_partition(),
            moment,
            actor: self.actor,
            counter: before,
            forgot: self.forgot,
            fencing: self.fencing,
            may_be_partitioned: self.may_be_partitioned,
            backing: self.backing,
        };
        let mut draft = Draft::new(rows, &self.sealer, context);
        let answer = run(&mut draft)?;
        let (changed, counter) = draft.into_changes_and_dot_counter();
        let row_changes = Vec::from_iter(changed.iter().flat_map(|key| key.row_changes()));
        assert_all_named(
            self.actor,
            before..counter,
            row_changes.iter().map(|it| &it.1),
        );
        rows.counter = counter;
        let cells = changed.iter().flat_map(|key| key.cells());
        for ((before, after), (_, change)) in cells.zip(&row_changes) {
            let mut twin = before.to_cell();
            twin.apply(&mut Clock::new(), None, change);
            assert_eq!(
                twin.versions(),
                after.to_cell().versions(),
                "a change says what became of its row"
            );
        }
        rows.take_in(&row_changes);
        self.untold.extend(
            row_changes
                .into_iter()
                .map(|(row, change)| (db, row, change)),
        );
        Ok(answer)
    }

    fn sweep(&mut self, asked: ClusterCall) -> Result<Reply, CommandError> {
        let db = self.session.db;
        Ok(match asked {
            ClusterCall::Scan {
                cursor,
                pattern,
                kind,
                count,
            } => self.scan(cursor, pattern, kind, count),
            ClusterCall::Keys(pattern) => {
                let keys = self
                    .keys(db)
                    .into_iter()
                    .filter(|(_, key)| fits(&pattern, key));
                Reply::array(keys.map(|(_, key)| Reply::Bulk(key)))
            }
            ClusterCall::DbSize => Reply::Int(self.keys(db).len() as i64),
            ClusterCall::RandomKey => Reply::bulk_or_nil(self.keys(db).pop().map(|(_, key)| key)),
            ClusterCall::Flush(which) => self.flush(which)?,
            ClusterCall::Swap(dbs) => self.swap(dbs)?,
            ClusterCall::CopyTo {
                source,
                destination,
                db: to,
                replace,
            } => Reply::Int(self.copy(&source, to, &destination, replace)?.into()),
            ClusterCall::Move { key, db: to } => {
                let copied = self.copy(&key, to, &key, false)?;
                if copied {
                    self.edit(db, |draft| Ok(draft.remove(&key)?))?;
                }
                Reply::Int(copied.into())
            }
            ClusterCall::Sleep { .. } | ClusterCall::SetReaping(_) => Reply::ok(),
            ClusterCall::Wait { .. } => Reply::Int(0),
            ClusterCall::WaitAof { .. } => Reply::array([Reply::Int(0), Reply::Int(0)]),
            ClusterCall::CountInSlot(_) | ClusterCall::KeysInSlot { .. } => {
                return Err("ERR there are no slots here".into());
            }
            ClusterCall::Watch(_) => Reply::ok(),
            ClusterCall::Listening(asked) => asked.combine(Vec::new()),
            ClusterCall::Scripts(asked) => self.about_scripts(asked)?,
            ClusterCall::Migrate(_) => return Err("ERR there is no network here".into()),
            ClusterCall::Save => return Err("ERR there is no disk here".into()),
            ClusterCall::Status
            | ClusterCall::Link(_)
            | ClusterCall::Inspect(_)
            | ClusterCall::Ready => {
                return Err("ERR there is no cluster here".into());
            }
            ClusterCall::Search(_) => return Err("ERR there are no indexes here".into()),
            ClusterCall::Where(_) => return Err("ERR there is no ring here".into()),
        })
    }

    fn script(&mut self, called: ScriptCall, args: &[Bytes]) -> Result<Reply, CommandError> {
        let program = match called.script {
            Script::Text(text) => Program::new(text)?,
            Script::Sha(sha) => self.scripts.get(&sha).cloned().ok_or(NO_SCRIPT)?,
            Script::Function(_) => return Err("ERR Function not found".into()),
        };
        self.scripts.insert(program.sha.clone(), program.clone());
        if let Some(refused) = forbidden(
            program.permissions,
            called.read_only,
            ClientMode::Standalone,
        ) {
            return Ok(refused);
        }
        let read_only = called.read_only || program.permissions.no_writes;
        let (session, end) = (self.session.clone(), called.keys.end);
        let run = lua::ScriptInput {
            program: &program,
            function: None,
            keys: &args[called.keys],
            args: &args[end..],
            seed: 0,
            overseer: &Nobody,
        };
        let reply = lua::run(
            &run,
            &mut Plain {
                replica: self,
                read_only,
            },
        );
        self.session = session;
        Ok(reply)
    }

    fn about_scripts(&mut self, asked: ScriptingSubcommand) -> Result<Reply, CommandError> {
        Ok(match asked {
            ScriptingSubcommand::Load(text) => {
                let program = Program::new(text)?;
                lua::check(&program)?;
                self.scripts.insert(program.sha.clone(), program.clone());
                Reply::Bulk(program.sha)
            }
            ScriptingSubcommand::Show(sha) => Reply::Bulk(
                self.scripts
                    .get(&sha)
                    .ok_or(NO_SCRIPT_TO_SHOW)?
                    .text
                    .clone(),
            ),
            ScriptingSubcommand::Exist(shas) => Reply::array(
                shas.iter()
                    .map(|sha| Reply::Int(self.scripts.contains_key(sha).into())),
            ),
            ScriptingSubcommand::Flush => {
                self.scripts.clear();
                Reply::ok()
            }
            ScriptingSubcommand::Kill { .. } => {
                return Err("NOTBUSY No scripts in execution right now.".into());
            }
            ScriptingSubcommand::Functions(_) => {
                return Err("ERR functions are kept by a cluster".into());
            }
        })
    }

    /// Returns the ring token and name of every existing key, sorted by token.
    fn keys(&mut self, db: Db) -> Vec<(u64, Bytes)> {
        let now = self.now;
        let heads = self
            .rows(db)
            .cells
            .iter()
            .filter(|(row, _)| RowKey::is_head(row));
        let there = heads.filter(|(_, cell)| kind_of_head(cell, now).is_some());
        let mut keys: Vec<_> = there
            .filter_map(|(row, _)| RowKey::decode(row.clone()).ok())
            .map(|parts| (parts.token.raw(), parts.key))
            .collect();
        keys.sort();
        keys
    }

    fn scan(
        &mut self,
        cursor: u64,
        pattern: Option<Bytes>,
        kind: Option<Bytes>,
        count: u64,
    ) -> Reply {
        let mut ahead = self
            .keys(self.session.db)
            .into_iter()
            .filter(|(token, _)| *token >= cursor)
            .peekable();
        let page: Vec<_> = ahead.by_ref().take(count as usize).collect();
        let next = ahead.peek().map_or(0, |(token, _)| *token);
        let (db, now) = (self.session.db, self.now);
        let matching = page.into_iter().map(|(_, key)| key).filter(|key| {
            let head = self
                .databases
                .get(&db)
                .and_then(|rows| rows.cells.get(&RowKey::head(db, key)));
            let is =
                |kind: &[u8]| head.is_some_and(|head| kind_of_head(head, now) == Kind::named(kind));
            kind.as_deref().is_none_or(is)
                && pattern.as_deref().is_none_or(|pattern| fits(pattern, key))
        });
        Reply::array([
            Reply::bulk(next.to_string()),
            Reply::array(matching.map(Reply::Bulk)),
        ])
    }

    fn flush(&mut self, which: Option<Db>) -> Result<Reply, CommandError> {
        let databases: Vec<Db> =
            which.map_or_else(|| self.databases.keys().copied().collect(), |db| vec![db]);
        for db in databases {
            // Like a range tombstone, this removes every version and records nothing.
            let mut remnants = Vec::new();
            for row in Vec::from_iter(self.rows(db).cells.keys().cloned()) {
                let shown = self.rows(db).shown(&row);
                remnants.extend(Remnant::of(&row, &shown, self.now));
            }
            for (row, cell) in std::mem::take(&mut self.rows(db).cells).into_iter().rev() {
                if RowKey::tag_and_element(&row)
                    .is_some_and(|(tag, _)| tag.role() != RowRole::Index)
                {
                    let change = RowChange {
                        superseded: cell.dots().collect(),
                        ..RowChange::default()
                    };
                    self.untold.push((db, row, change));
                }
            }
            if self.backing != ReplicaBacking::Owners {
                self.edit(db, |draft| {
                    Ok(remnants.iter().try_for_each(|it| it.leave_in(draft))?)
                })?;
            }
        }
        Ok(Reply::ok())
    }

    fn swap(&mut self, [a, b]: [Db; 2]) -> Result<Reply, CommandError> {
        if b.0 >= DATABASES {
            return Err(DB_OUT_OF_RANGE.into());
        }
        let (mut all, mut moved) = (Vec::new(), SwapVolume::default());
        for (from, to) in [(a, b), (b, a)] {
            for (_, key) in self.keys(from) {
                all.push((
                    self.edit(from, |draft| TakenKey::take(draft, &key, &mut moved))?,
                    to,
                    key,
                ));
            }
        }
        for (taken, to, key) in all {
            self.edit(to, |draft| Ok(taken.put(draft, &key)?))?;
        }
        Ok(Reply::ok())
    }

    fn copy(
        &mut self,
        key: &[u8],
        to: Db,
        name: &[u8],
        replace: bool,
    ) -> Result<bool, CommandError> {
        if to.0 >= DATABASES {
            return Err(DB_OUT_OF_RANGE.into());
        }
        let db = self.session.db;
        let holds = self.view(db, |view| view.contents(key))?;
        if holds.kind().is_none() {
            return Ok(false);
        }
        let image = self.view(db, |view| view.visible_values(key))?;
        let mut exported_elements = Vec::new();
        let mut from = Some(Bytes::new());
        while let Some(first) = from {
            let (page, next) = self.view(db, |view| view.export_element_page(key, &first))?;
            exported_elements.extend(page);
            from = next;
        }
        self.edit(to, |draft| {
            if !replace && draft.exists(name)? {
                return Ok(false);
            }
            draft.remove(name)?;
            draft.open_key_for_write(name, Kind::Text)?;
            if let Some(image) = &image {
                draft.put_string_siblings(name, image)?;
            }
            draft
                .editor()
                .set_copied_key_deadline(name, holds.text, holds.ends)?;
            draft
                .editor()
                .put_exported_elements(name, exported_elements)?;
            Ok(true)
        })
    }
}

/// Matches a key against a glob. As in Redis, `*` is special-cased so that it also matches the empty key.
fn fits(pattern: &[u8], key: &[u8]) -> bool {
    glob::is_everything(pattern) || glob::matches(pattern, key)
}

/// Asserts that every issued dot appears in a change. Otherwise causal clocks would have gaps.
fn assert_all_named<'a>(
    actor: ActorId,
    given: std::ops::Range<u64>,
    changes: impl Iterator<Item = &'a RowChange>,
) {
    let mut named = BTreeSet::new();
    for change in changes {
        named.extend(change.new.iter().map(|version| version.dot));
        named.extend(change.superseded.iter().copied());
    }
    for counter in given.start + 1..=given.end {
        let dot = Dot::new(actor, counter);
        assert!(named.contains(&dot), "{dot} was given and is in no change");
    }
}
