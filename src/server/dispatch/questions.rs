//! Answers the questions of a script or transaction: its commands that cannot run on a draft, such as `INFO` or `MIGRATE`.
//!
//! ```text
//! evaluate on the client's node ─▶ all answers were known ─▶ commit
//!     ▲                         └▶ drop the draft, and run the questions as the client's commands ─┐
//!     └────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! So the step stays atomic, and holds no lock while it waits for an answer. An evaluation guesses that a command answers as it did
//! before, and goes on, so that a loop of questions does not take one evaluation each.
//!
//! A search includes the documents that the step has written so far, so it is another question after each such write. It is
//! also another one after each change of the step's [basis](super::search_basis).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::yield_now;
use xxhash_rust::xxh3::Xxh3;

use super::Server;
use super::search_basis::SearchBasis;
use crate::export::migrate::{TRIES, Transfer};
use redynamo_base::id::Db;
use redynamo_base::memory::HEADROOM;
use redynamo_commands::core::call::int_reply;
use redynamo_commands::core::errors::Answer;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::questions::Questions;
use redynamo_commands::core::requests::{Listening, Migration, SearchCommand};
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::{ClusterCall, Flags, Handler, Spec};
use redynamo_commands::generic::listing::keys_in_slot;
use redynamo_commands::{Call, Prefixed, Session};
use redynamo_executor::migrate::DumpedKey;
use redynamo_executor::search::StepIndex;
use redynamo_model::{Draft, Fault, KeyReader};
use redynamo_node::Node;
use redynamo_replica::INDEXED_DB;
use redynamo_replication::{CommandResult, Task};
use redynamo_resp::{Arguments, Reply};

/// A step whose questions differ each time, as when they depend on the time, is refused after this many evaluations.
const MAX_EVALUATIONS: usize = 1_000;
/// An evaluation stops after this many guesses, since a wrong one may keep a script in a loop.
const MAX_GUESSES: usize = 10_000;
/// After `IOERR`, Redis too may have a key on both servers.
const COPIES_REMAIN_ERROR: &str = "IOERR the keys changed during MIGRATE: nothing was done here, but the target has copies of them";

struct NodeQuestions {
    server: Arc<Server>,
    node: Arc<Node>,
    session: Session,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The quorum with which the step runs.
    quorum: Quorum,
    /// That quorum, raised by each `DYNAMO.WITH` that the step has called.
    wanted: Quorum,
    /// The answers by the hash of their question, each with the question's generation.
    known: BTreeMap<u128, (usize, Known)>,
    /// The last reply to each command, by its full name.
    latest: BTreeMap<String, Reply>,
    /// The questions to which the last evaluation had no answer, in order.
    open: Vec<Question>,
    /// How often the last evaluation has made each call of `MIGRATE`.
    repeats: BTreeMap<MigrateCall, usize>,
    /// What `MIGRATE` has sent, for each time that the step makes a call.
    sent: BTreeMap<MigrateCall, Vec<SentKeys>>,
    /// The most times that one `MIGRATE` has sent its keys.
    most_sends: usize,
    /// The indexes that the step searches after it has written, by the names that it uses.
    indexes: BTreeMap<Bytes, Result<Option<StepIndex>, Reply>>,
    /// The number of times that questions with the step's own writes have been asked.
    rounds_of_searches: usize,
    basis: SearchBasis,
    /// The time of the last evaluation, and the seed of all.
    now_ms: u64,
    seed: Option<u64>,
}

/// A database and the arguments.
type MigrateCall = (Db, Vec<Bytes>);

/// A key that changes before the step commits is sent again, and replaces its copy.
#[derive(Default)]
struct SentKeys {
    keys: BTreeSet<Bytes>,
    /// The hash of the question that sent them last.
    hash: u128,
    sends: usize,
}

struct OpenMigration {
    migration: Box<Migration>,
    dumps: Vec<DumpedKey>,
    /// How many equal calls precede it in the step.
    repeat: usize,
}

#[derive(Clone, PartialEq)]
struct Known {
    reply: Reply,
    /// The keys that `MIGRATE` has moved, and that the step deletes.
    moved: Vec<Bytes>,
}

struct Question {
    hash: u128,
    /// The generation of the basis for a search, else 0.
    generation: usize,
    spec: &'static Spec,
    args: Arguments,
    db: Db,
    subject: Subject,
    guess: Option<Known>,
}

/// What a question needs besides its command.
enum Subject {
    Nothing,
    Migration(OpenMigration),
    /// The index that a search names must be looked up, to know which writes concern it.
    Index,
    /// A search, and the writes before it.
    Search(SearchCommand, Bytes),
}

/// Returns the places of the searches that must be part of a transaction's step, because commands on keys follow them. The others
/// run after the step, as do those that follow a change of the indexes, which no step can make. Takes each command with whether
/// it uses keys.
pub(crate) fn searches_in_step<'a>(
    node: &Node,
    session: &Session,
    queue: impl Iterator<Item = (Call<'a>, bool)>,
) -> BTreeSet<usize> {
    let (mut found, mut waiting, mut has_changed) = (BTreeSet::new(), Vec::new(), false);
    for (at, (call, uses_keys)) in queue.enumerate() {
        if let Handler::Cluster(parse) = call.spec.run {
            match parse(&call, session) {
                Ok(ClusterCall::Search(command)) if command.reads_documents() && !has_changed => {
                    waiting.push(at)
                }
                Ok(ClusterCall::Search(_)) => has_changed |= call.spec.flags.has(Flags::NOSCRIPT),
                _ => {}
            }
        }
        if uses_keys {
            found.extend(waiting.drain(..));
        }
    }
    found.retain(|_| node.executor.searcher().are_all_nodes_current());
    found
}

impl Server {
    /// Runs a step that [needs more](CommandResult::needs_other_regions) than its coordinator can give.
    pub(crate) async fn run_with_questions(
        self: &Arc<Self>,
        node: &Arc<Node>,
        session: &Session,
        mut task: Task,
    ) -> CommandResult {
        let form = Quorum {
            report: std::mem::take(&mut task.quorum.report),
            ..Quorum::PLAIN
        };
        let questions = Arc::new(NodeQuestions {
            server: self.clone(),
            node: node.clone(),
            session: Session {
                multi: None,
                watched: None,
                requester: None,
                ..session.clone()
            },
            state: Mutex::new(State {
                quorum: task.quorum,
                wanted: task.quorum,
                ..State::default()
            }),
        });
        let executor = &node.executor;
        task.require_local_evaluation(questions.clone());
        let mut turn = None;
        for _ in 0..MAX_EVALUATIONS {
            if !task.allows_retry(false) {
                return CommandResult::client_disconnected();
            }
            let finished = executor
                .await_finished(executor.start_atomic_cross_slot_task(task.clone(), session.mode))
                .await;
            let (is_open, sends) = (
                finished.needs_other_regions(),
                questions.state.lock().most_sends,
            );
            if sends > 0 && matches!(finished.reply, Reply::NilArray) || sends >= TRIES && is_open {
                return Reply::error(COPIES_REMAIN_ERROR).into();
            }
            if !is_open {
                return CommandResult {
                    reply: Prefixed::reply_within_step(form, finished.reply),
                    ..finished
                };
            }
            if turn.is_none() && questions.state.lock().basis.generation > 0 {
                turn = Some(executor.searcher().wait_for_turn_to_write().await);
            }
            task.quorum = questions.ask_open().await;
        }
        Reply::error(format!("ERR not done: the script still had new questions to the node after {MAX_EVALUATIONS} tries")).into()
    }
}

impl NodeQuestions {
    fn session_in(&self, db: Db) -> Session {
        Session {
            db,
            ..self.session.clone()
        }
    }

    /// Runs the open questions, and returns the quorum for the next evaluation.
    async fn ask_open(&self) -> Quorum {
        let (open, mut were_right) = (std::mem::take(&mut self.state.lock().open), true);
        self.state.lock().rounds_of_searches += usize::from(
            open.iter()
                .any(|it| matches!(&it.subject, Subject::Search(_, own) if !own.is_empty())),
        );
        for mut question in open {
            if let (Subject::Index, Some(name)) = (&question.subject, question.args.get(1)) {
                let index = self.node.executor.searcher().index_for_step(name).await;
                self.state
                    .lock()
                    .indexes
                    .insert(name.clone(), index.map_err(|it| it.reply));
                continue;
            }
            let (spec, hash, guess) = (question.spec, question.hash, question.guess.take());
            let generation = question.generation;
            // After a wrong guess the script may not really get to this command.
            if !were_right && (spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::ADMIN)) {
                break;
            }
            let known = self.state.lock().known.get(&hash).cloned();
            let known = match known {
                Some((asked_in, known)) if asked_in == generation => known,
                _ => self.ask(question).await,
            };
            were_right &= guess.as_ref() == Some(&known);
            let mut state = self.state.lock();
            state.latest.insert(spec.full_name(), known.reply.clone());
            state.known.insert(hash, (generation, known));
        }
        yield_now().await;
        let mut state = self.state.lock();
        state.quorum = state.wanted;
        state.quorum
    }

    async fn ask(
        &self,
        Question {
            hash,
            spec,
            args,
            db,
            subject,
            ..
        }: Question,
    ) -> Known {
        let (server, executor) = (&self.server, &self.node.executor);
        if let Subject::Search(command, own_writes) = &subject {
            let task = Task::new(spec, args, db, Quorum::PLAIN);
            let asked = executor.searcher().run_after(
                *command,
                &task,
                self.session.restricted(),
                own_writes,
            );
            return Known {
                reply: Box::pin(asked).await.reply.into_whole(),
                moved: Vec::new(),
            };
        }
        let Subject::Migration(OpenMigration {
            migration,
            dumps,
            repeat,
        }) = subject
        else {
            let started = server.start_admitted(
                &self.node,
                &mut self.session_in(db),
                spec,
                args,
                Quorum::PLAIN,
                &None.into(),
            );
            let reply = executor
                .await_finished(started)
                .await
                .fetch_whole_reply()
                .await
                .reply;
            return Known {
                reply: reply.into_whole(),
                moved: Vec::new(),
            };
        };
        let call = (db, args.to_vec());
        let mut repeats = self.state.lock().sent.remove(&call).unwrap_or_default();
        repeats.resize_with(repeats.len().max(repeat + 1), SentKeys::default);
        // The target will no longer have what this call and its later repeats have sent.
        for outdated in &repeats[repeat..] {
            self.state.lock().known.remove(&outdated.hash);
        }
        let earlier = &mut repeats[repeat];
        let (resent, new) = dumps
            .into_iter()
            .partition(|it| earlier.keys.contains(&it.key));
        let (task, keeps) = (Task::new(spec, args, db, Quorum::PLAIN), migration.copy);
        let (reply, sent) = Transfer::new(&server.migrator, executor, task, *migration)
            .send_only(new, resent)
            .await;
        earlier.keys.extend(sent.iter().cloned());
        earlier.hash = hash;
        earlier.sends += usize::from(!sent.is_empty());
        let mut state = self.state.lock();
        state.most_sends = state.most_sends.max(earlier.sends);
        state.sent.insert(call, repeats);
        Known {
            reply,
            moved: if keeps { Vec::new() } else { sent },
        }
    }

    fn recall_search(&self, call: &Call, command: SearchCommand, draft: &mut Draft) -> Answer {
        let (has_flushed, keys) = draft.working_set().changes_in(INDEXED_DB);
        let has_written = draft.db() == INDEXED_DB && (has_flushed || !keys.is_empty());
        if !self.node.executor.searcher().are_all_nodes_current() {
            return self.recall(call, draft, Subject::Nothing);
        }
        if !has_written {
            return self.recall(call, draft, Subject::Search(command, Bytes::new()));
        }
        let index = self.state.lock().indexes.get(call.arg(1)).cloned();
        let subject = match index {
            None => Subject::Index,
            Some(Err(refusal)) => return Ok(refusal),
            Some(Ok(None)) => Subject::Nothing,
            Some(Ok(Some(index))) => {
                Subject::Search(command, index.own_writes(command, call.args, draft)?)
            }
        };
        self.recall(call, draft, subject)
    }

    fn recall_migration(
        &self,
        call: &Call,
        migration: Box<Migration>,
        draft: &mut Draft,
    ) -> Answer {
        let mut dumps = Vec::new();
        for key in &migration.keys {
            dumps.extend(draft.with_read_view(|view| DumpedKey::dump(view, key))?);
        }
        let mut state = self.state.lock();
        let calls = state
            .repeats
            .entry((draft.db(), call.args.to_vec()))
            .or_default();
        let repeat = std::mem::replace(calls, *calls + 1);
        drop(state);
        self.recall(
            call,
            draft,
            Subject::Migration(OpenMigration {
                migration,
                dumps,
                repeat,
            }),
        )
    }

    /// Returns the known answer to a question, or else notes the question and guesses.
    fn recall(&self, call: &Call, draft: &mut Draft, subject: Subject) -> Answer {
        let mut hasher = Xxh3::with_seed(draft.db().0.into());
        let mut add = |part: &[u8]| {
            hasher.update(&part.len().to_be_bytes());
            hasher.update(part);
        };
        call.args.iter().for_each(|it| add(it));
        match &subject {
            Subject::Nothing => {}
            Subject::Index => add(&[]),
            Subject::Search(_, own_writes) => add(own_writes),
            Subject::Migration(OpenMigration { dumps, repeat, .. }) => {
                dumps
                    .iter()
                    .flat_map(|it| [&it.key, &it.payload])
                    .for_each(|it| add(it));
                add(&repeat.to_be_bytes());
            }
        }
        let mut state = self.state.lock();
        let hash = hasher.digest128();
        let is_search = matches!(subject, Subject::Search(..));
        let generation = if is_search { state.basis.generation } else { 0 };
        let (known, outdated) = match state.known.get(&hash).cloned() {
            Some((asked_in, known)) if asked_in == generation => (Some(known), None),
            other => (None, other.map(|it| it.1)),
        };
        let known = known.or_else(|| {
            let guess = match &subject {
                Subject::Index => None,
                _ if state.open.len() >= MAX_GUESSES || HEADROOM.is_exhausted() => None,
                _ if outdated.is_some() => outdated,
                Subject::Migration(OpenMigration {
                    migration, dumps, ..
                }) => Some(Known {
                    reply: if dumps.is_empty() {
                        Reply::status("NOKEY")
                    } else {
                        Reply::ok()
                    },
                    moved: dumps
                        .iter()
                        .filter(|_| !migration.copy)
                        .map(|it| it.key.clone())
                        .collect(),
                }),
                _ => state.latest.get(&call.spec.full_name()).map(|reply| Known {
                    reply: reply.clone(),
                    moved: Vec::new(),
                }),
            };
            state.open.push(Question {
                hash,
                generation,
                spec: call.spec,
                args: call.args.iter().cloned().collect(),
                db: draft.db(),
                subject,
                guess: guess.clone(),
            });
            guess
        });
        let Known { reply, moved } = known.ok_or(Obstacle::OtherRegion)?;
        if is_search {
            state.basis.add_reply(&reply, draft);
        }
        drop(state);
        for key in moved {
            draft.remove(&key)?;
        }
        Ok(reply)
    }
}

impl Questions for NodeQuestions {
    fn begin_evaluation(&self, draft: &mut Draft) {
        let mut state = self.state.lock();
        state.open.clear();
        state.repeats.clear();
        state.basis.begin_evaluation();
        // A value that had to be sent again may depend on the time, as after `XADD key *`, and so may a document that had
        // to be searched again. Only then does the time stand still.
        if state.most_sends.max(state.rounds_of_searches) < 2 {
            state.now_ms = draft.now();
        }
        let seed = *state
            .seed
            .get_or_insert_with(|| KeyReader::next_random(draft));
        draft.set_time_and_seed(state.now_ms, seed);
    }

    fn answer(&self, call: &Call, draft: &mut Draft) -> Answer {
        let (executor, session) = (&self.node.executor, self.session_in(draft.db()));
        match call.spec.run {
            Handler::Node(run) if call.spec.has(Mark::Pure) => run(call, &session, &*self.server),
            Handler::Prefix(options) => {
                let (asked, mut state) =
                    (Prefixed::parse(call, options)?.quorum, self.state.lock());
                state.wanted = executor.quorums().stricter_of(
                    draft.db(),
                    state.wanted,
                    asked.or(state.wanted),
                );
                if state.wanted == state.quorum {
                    Ok(Reply::ok())
                } else {
                    Err(Obstacle::OtherRegion.into())
                }
            }
            Handler::Cluster(parse) => match parse(call, &session)? {
                // Locks and queues decide by these numbers, so they must be of the same moment as the keys.
                ClusterCall::Listening(asked @ Listening::Numbers { .. }) => Ok(executor
                    .publisher()
                    .numsub_from_cached_counts(&asked, session.mode)),
                ClusterCall::CountInSlot(slot) => Ok(int_reply(
                    draft
                        .with_read_view(|view| keys_in_slot(view, slot, usize::MAX))?
                        .len(),
                )),
                ClusterCall::KeysInSlot { slot, count } => {
                    let keys = draft.with_read_view(|view| keys_in_slot(view, slot, count))?;
                    Ok(Reply::array(keys.into_iter().map(Reply::Bulk)))
                }
                ClusterCall::Migrate(migration) => self.recall_migration(call, migration, draft),
                ClusterCall::Search(command) if command.reads_documents() => {
                    self.recall_search(call, command, draft)
                }
                _ => self.recall(call, draft, Subject::Nothing),
            },
            _ => self.recall(call, draft, Subject::Nothing),
        }
    }

    fn may_commit(&self, draft: &mut Draft) -> Result<bool, Fault> {
        let mut state = self.state.lock();
        Ok(state.open.is_empty() && state.basis.confirm(draft)?)
    }
}
