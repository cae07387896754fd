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

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::yield_now;
use xxhash_rust::xxh3::Xxh3;

use super::Server;
use crate::export::migrate::{TRIES, Transfer};
use redynamo_base::id::Db;
use redynamo_base::memory::HEADROOM;
use redynamo_commands::core::call::int_reply;
use redynamo_commands::core::errors::Answer;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::questions::Questions;
use redynamo_commands::core::requests::{Listening, Migration};
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::{ClusterCall, Flags, Handler, Spec};
use redynamo_commands::generic::listing::keys_in_slot;
use redynamo_commands::{Call, Prefixed, Session};
use redynamo_executor::migrate::DumpedKey;
use redynamo_model::{Draft, KeyReader};
use redynamo_node::Node;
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
    /// The answers by the hash of their question.
    known: BTreeMap<u128, Known>,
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
    spec: &'static Spec,
    args: Arguments,
    db: Db,
    migration: Option<OpenMigration>,
    guess: Option<Known>,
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
        for mut question in open {
            let (spec, hash, guess) = (question.spec, question.hash, question.guess.take());
            // After a wrong guess the script may not really get to this command.
            if !were_right && (spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::ADMIN)) {
                break;
            }
            let known = self.state.lock().known.get(&hash).cloned();
            let known = match known {
                Some(known) => known,
                None => self.ask(question).await,
            };
            were_right &= guess.as_ref() == Some(&known);
            let mut state = self.state.lock();
            state.latest.insert(spec.full_name(), known.reply.clone());
            state.known.insert(hash, known);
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
            migration,
            ..
        }: Question,
    ) -> Known {
        let (server, executor) = (&self.server, &self.node.executor);
        let Some(OpenMigration {
            migration,
            dumps,
            repeat,
        }) = migration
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

    /// Returns the known answer to a question, or else notes the question and guesses.
    fn recall(&self, call: &Call, draft: &mut Draft, migration: Option<Box<Migration>>) -> Answer {
        let mut dumps = Vec::new();
        for key in migration.iter().flat_map(|it| &it.keys) {
            dumps.extend(draft.with_read_view(|view| DumpedKey::dump(view, key))?);
        }
        let mut hasher = Xxh3::with_seed(draft.db().0.into());
        for part in call
            .args
            .iter()
            .chain(dumps.iter().flat_map(|it| [&it.key, &it.payload]))
        {
            hasher.update(&part.len().to_be_bytes());
            hasher.update(part);
        }
        let (mut state, mut repeat) = (self.state.lock(), 0);
        if migration.is_some() {
            let calls = state
                .repeats
                .entry((draft.db(), call.args.to_vec()))
                .or_default();
            repeat = std::mem::replace(calls, *calls + 1);
        }
        hasher.update(&repeat.to_be_bytes());
        let hash = hasher.digest128();
        let known = state.known.get(&hash).cloned().or_else(|| {
            let guess = match &migration {
                _ if state.open.len() >= MAX_GUESSES || HEADROOM.is_exhausted() => None,
                Some(migration) => Some(Known {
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
                None => state.latest.get(&call.spec.full_name()).map(|reply| Known {
                    reply: reply.clone(),
                    moved: Vec::new(),
                }),
            };
            state.open.push(Question {
                hash,
                spec: call.spec,
                args: call.args.iter().cloned().collect(),
                db: draft.db(),
                migration: migration.map(|migration| OpenMigration {
                    migration,
                    dumps,
                    repeat,
                }),
                guess: guess.clone(),
            });
            guess
        });
        drop(state);
        let Known { reply, moved } = known.ok_or(Obstacle::OtherRegion)?;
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
        // A value that had to be sent again may depend on the time, as after `XADD key *`. Only then does the time stand still.
        if state.most_sends < 2 {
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
                ClusterCall::Migrate(migration) => self.recall(call, draft, Some(migration)),
                _ => self.recall(call, draft, None),
            },
            _ => self.recall(call, draft, None),
        }
    }

    fn has_guessed(&self) -> bool {
        !self.state.lock().open.is_empty()
    }
}
