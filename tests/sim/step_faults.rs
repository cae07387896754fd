//! Faults aimed at the commit protocol: for a moment a coordinator loses some kinds of messages, and then it dies or is replaced.
//!
//! A broken link loses all messages from some point on. It rarely leaves a step stored here, unknown there, and half applied on a
//! third node, which is what a takeover must sort out.

use std::future::{pending, ready};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use redynamo::base::id::{NodeId, Partition};
use redynamo::env::CallError;
use redynamo::peer::{Action, CommandRequest, Request, Response, StepRequest, SyncRequest};
use simulator::net::PendingCall;
use simulator::world::Crash;
use simulator::{World, assertions};
use tokio::time::sleep;

use super::plants::steps::Bug;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Message {
    Accept,
    Conclude,
    Prepare,
    Commit,
    Fence,
    Judge,
    Forward,
    Comparison,
    Other,
}

#[derive(Clone, Copy)]
enum Effect {
    /// The request is dropped, and its sender keeps waiting.
    Lost,
    /// The request is dropped, and its sender gets an error.
    Failed,
    /// The request is delivered, but its sender gets an error.
    Unanswered,
    /// The sender gets an error, and the request is delivered later.
    Late,
    /// The response does not say which nodes are demoted.
    Uninformed,
}

/// `None` matches any message or node.
#[derive(Clone, Copy)]
struct Rule {
    message: Option<Message>,
    from: Option<NodeId>,
    to: Option<NodeId>,
    effect: Effect,
}

pub struct StepFaults {
    world: Weak<World>,
    bug: Option<Bug>,
    rules: Mutex<Vec<Rule>>,
    /// Set while a late request is sent, which must pass.
    is_replaying: AtomicBool,
}

impl Message {
    fn of(request: &Request) -> Message {
        let step = match request {
            Request::Step(step) => step,
            Request::Command(CommandRequest::Execute { .. } | CommandRequest::Batch { .. }) => {
                return Message::Forward;
            }
            Request::Sync(SyncRequest::Roots(_)) => return Message::Comparison,
            _ => return Message::Other,
        };
        match &**step {
            StepRequest::Accept { .. } | StepRequest::AcceptNumbered { .. } => Message::Accept,
            StepRequest::Conclude { .. } => Message::Conclude,
            StepRequest::Fence { .. } => Message::Fence,
            StepRequest::Judge { .. } => Message::Judge,
            StepRequest::Participate { action, .. } => match action {
                Action::Prepare { .. } | Action::PrepareDivisible { .. } => Message::Prepare,
                Action::Commit { .. } => Message::Commit,
                _ => Message::Other,
            },
            _ => Message::Other,
        }
    }
}

impl StepFaults {
    /// Puts these faults, and `bug`, between the nodes and the interceptor that `world` has.
    pub fn install(world: &Arc<World>, bug: Option<Bug>) -> Arc<StepFaults> {
        if bug.is_some() {
            assertions::note_planted();
        }
        let faults = Arc::new(StepFaults {
            world: Arc::downgrade(world),
            bug,
            rules: Mutex::default(),
            is_replaying: false.into(),
        });
        let (this, mut interceptor) = (faults.clone(), world.net.interceptor.lock());
        let former = interceptor.take().unwrap();
        let intercept = move |ends, request, send: &dyn Fn(&Request) -> PendingCall| {
            if this.is_replaying.load(SeqCst) {
                return send(&request);
            }
            former(ends, request, &|it| this.pass(ends, it.clone(), send))
        };
        *interceptor = Some(Arc::new(intercept));
        faults
    }

    fn pass(
        self: &Arc<Self>,
        (from, to): (NodeId, NodeId),
        mut request: Request,
        send: &dyn Fn(&Request) -> PendingCall,
    ) -> PendingCall {
        let (bug, message) = (self.bug, Message::of(&request));
        let faked = bug.and_then(|bug| bug.on_request(&mut request));
        let applies = |rule: &&Rule| {
            rule.message.is_none_or(|it| it == message)
                && rule.from.is_none_or(|it| it == from)
                && rule.to.is_none_or(|it| it == to)
        };
        let effect = self.rules.lock().iter().find(applies).map(|it| it.effect);
        let failed = || ready(Err(CallError::NoAnswer)).boxed();
        match (effect, faked) {
            (Some(Effect::Lost), _) => pending().boxed(),
            (Some(Effect::Failed), _) => failed(),
            (_, Some(faked)) => ready(Ok(faked)).boxed(),
            (Some(Effect::Unanswered), _) => {
                send(&request).map(|_| Err(CallError::NoAnswer)).boxed()
            }
            (Some(Effect::Late), _) => {
                tokio::spawn(self.clone().send_late((from, to), request));
                failed()
            }
            _ => Box::pin(send(&request).map(move |mut answer| {
                match (&mut answer, bug) {
                    (Ok(Response::Step(response)), Some(bug)) => bug.on_response(response),
                    (Ok(Response::Pong { assessment, .. }), _) if effect.is_some() => {
                        *assessment = None
                    }
                    _ => {}
                }
                answer
            })),
        }
    }

    async fn send_late(self: Arc<Self>, (from, to): (NodeId, NodeId), request: Request) {
        let Some(world) = self.world.upgrade() else {
            return;
        };
        pause(&world, 200).await;
        let sender = (0..world.len()).find(|at| world.id(*at) == from);
        if let Some((node, _)) = sender.and_then(|at| world.node(at)) {
            self.is_replaying.store(true, SeqCst);
            drop(node.executor.env().call(to, &request));
            self.is_replaying.store(false, SeqCst);
        }
    }

    /// Injects faults until the future is dropped. The caller must then call [`StepFaults::end`].
    pub async fn inject(&self, world: &World) {
        let mut down = None;
        loop {
            pause(world, 700).await;
            let Some((victim, owners)) = pick_coordinator(world) else {
                continue;
            };
            *self.rules.lock() = draw_rules(world, world.id(victim), &owners);
            pause(world, 300).await;
            // The last victim returns just as its successor fails.
            if let Some(at) = down.take() {
                world.start(at);
                pause(world, 200).await;
            }
            match world.below(8) {
                0 | 1 => {}
                2 | 3 => self.depose_unnoticed(world, world.id(victim)).await,
                _ => {
                    world.crash(victim, Crash::Kill);
                    down = Some(victim);
                    pause(world, 200).await;
                }
            }
            self.end();
        }
    }

    /// Makes the other nodes replace a coordinator that goes on serving.
    async fn depose_unnoticed(&self, world: &World, victim: NodeId) {
        let rule = |from, to, effect| Rule {
            message: None,
            from,
            to,
            effect,
        };
        *self.rules.lock() = vec![
            rule(None, Some(victim), Effect::Failed),
            rule(Some(victim), None, Effect::Uninformed),
        ];
        sleep(world.config.options.failure_timeout).await;
        pause(world, 1_200).await;
    }

    pub fn end(&self) {
        self.rules.lock().clear();
    }
}

async fn pause(world: &World, most_ms: u64) {
    sleep(Duration::from_millis(1 + world.below(most_ms))).await;
}

fn pick<T: Copy>(world: &World, choices: &[T]) -> T {
    choices[world.below(choices.len() as u64) as usize]
}

/// Returns the coordinator and the owners of a random partition, as a random node sees them.
fn pick_coordinator(world: &World) -> Option<(usize, Vec<NodeId>)> {
    let (node, _) = world.node(world.below(world.len() as u64) as usize)?;
    let view = node.executor.view().load_full();
    let partition = Partition(world.below(world.config.partitions.count().into()) as u16);
    let coordinator = view.coordinator(partition)?;
    let at = (0..world.len()).find(|at| world.id(*at) == coordinator)?;
    Some((at, view.ring.owners(partition).to_vec()))
}

fn draw_rules(world: &World, victim: NodeId, owners: &[NodeId]) -> Vec<Rule> {
    use Effect::{Failed, Late, Lost, Unanswered};
    use Message::*;
    let mut rules = Vec::new();
    for message in [
        Accept, Conclude, Prepare, Commit, Fence, Judge, Forward, Comparison,
    ] {
        let (from, to) = match message {
            Accept | Conclude | Fence => {
                let other = Some(pick(world, owners)).filter(|it| *it != victim);
                ((message != Fence).then_some(victim), other)
            }
            Forward => (None, Some(victim)),
            Prepare | Commit => pick(world, &[(Some(victim), None), (None, Some(victim))]),
            _ => (None, None),
        };
        let effect = match message {
            Forward => pick(world, &[Unanswered, Late]),
            Accept | Prepare => pick(world, &[Lost, Lost, Failed, Unanswered]),
            _ => pick(world, &[Lost, Failed]),
        };
        if world.below(if message == Forward { 4 } else { 2 }) == 0 {
            rules.push(Rule {
                message: Some(message),
                from,
                to,
                effect,
            });
        }
    }
    rules
}
