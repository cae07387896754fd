//! Two simulated clusters and the network between them, which is slow and can be cut.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::World;
use super::env::SimEnv;
use redynamo_base::timeouts::node::SITE_SILENCE;
use redynamo_cluster::SiteContact;
use redynamo_node::{Node, SiteConnection, SiteDialer, SiteError, Sites};
use redynamo_peer::env::Env;

/// How long an operator waits for an order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(60);

/// Carries the messages between two sites. The address of a machine is `site:index`.
pub struct Wan {
    pub worlds: [Arc<World>; 2],
    /// For each site: whether the messages to it are lost.
    is_cut_towards: [AtomicBool; 2],
    one_way: Duration,
    /// A planted bug: a large answer is dropped and asked for again, so the follower misses a batch without noticing.
    pub loses_batches: AtomicBool,
}

/// Lets the nodes reach [`Wan`], which has to outlive them.
pub struct WanDialer(pub Arc<Wan>);

/// A connection to one incarnation of a node.
struct WanConnection {
    wan: Arc<Wan>,
    site: usize,
    node: Arc<Node>,
    env: Arc<SimEnv>,
}

fn unreachable(kind: ErrorKind) -> SiteError {
    SiteError::Unreachable("a node".to_owned(), kind.into())
}

/// Runs `work` as a task of a node. Returns `None` if the node ends first.
async fn run_at<T: Send + 'static>(
    env: &SimEnv,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (sender, received) = oneshot::channel();
    env.spawn(Box::pin(async move { drop(sender.send(work.await)) }));
    received.await.ok()
}

impl Wan {
    pub fn between(worlds: [Arc<World>; 2], one_way: Duration) -> Arc<Wan> {
        Arc::new(Wan {
            worlds,
            is_cut_towards: Default::default(),
            one_way,
            loses_batches: false.into(),
        })
    }

    pub fn set_cut(&self, towards: [bool; 2]) {
        for (cut, is_cut) in self.is_cut_towards.iter().zip(towards) {
            cut.store(is_cut, Ordering::Relaxed);
        }
    }

    /// Returns the addresses of all machines of a site.
    pub fn addresses(&self, site: usize) -> Vec<String> {
        Vec::from_iter((0..self.worlds[site].len()).map(|at| format!("{site}:{at}")))
    }

    /// Gives an order to some node of a site, as `DYNAMO.LINK` does.
    pub async fn order<F>(
        &self,
        site: usize,
        order: impl FnOnce(Arc<Sites>) -> F,
    ) -> Result<(), String>
    where
        F: Future<Output = Result<(), SiteError>> + Send + 'static,
    {
        let world = &self.worlds[site];
        let serving = Vec::from_iter(world.members().into_iter().filter(|at| world.serves(*at)));
        let at = *world.fork().pick(&serving).ok_or("no node serves")?;
        let (node, env) = world.node(at).ok_or("the node is down")?;
        let done = timeout(ORDER_TIMEOUT, run_at(&env, order(node.sites.clone()))).await;
        let done = done.ok().flatten().ok_or("the node does not answer")?;
        done.map_err(|why| why.to_string())
    }

    /// Waits for a message to reach `site`, which it never does over a cut link.
    async fn travel_to(&self, site: usize) {
        sleep(self.one_way).await;
        if self.is_cut_towards[site].load(Ordering::Relaxed) {
            std::future::pending().await
        }
    }
}

impl WanDialer {
    /// Starts the link's work in the running nodes, including those that have restarted since the last call.
    pub fn attach(self: &Arc<Self>) {
        for world in &self.0.worlds {
            for (node, _) in (0..world.len()).filter_map(|at| world.node(at)) {
                node.sites.start(Arc::<WanDialer>::downgrade(self));
            }
        }
    }
}

impl SiteDialer for WanDialer {
    fn connect<'a>(
        &'a self,
        address: &'a str,
        _: &'a SiteContact,
    ) -> BoxFuture<'a, Result<Box<dyn SiteConnection>, SiteError>> {
        Box::pin(async move {
            let numbers = address
                .split_once(':')
                .and_then(|it| Some((it.0.parse().ok()?, it.1.parse().ok()?)));
            let (site, at): (usize, usize) = numbers.ok_or(unreachable(ErrorKind::NotFound))?;
            let handshake = async {
                self.0.travel_to(site).await;
                self.0.travel_to(1 - site).await;
            };
            timeout(SITE_SILENCE, handshake)
                .await
                .map_err(|_| unreachable(ErrorKind::TimedOut))?;
            let world = &self.0.worlds[site];
            let serving = world.node(at).filter(|_| world.serves(at));
            let (node, env) = serving.ok_or(unreachable(ErrorKind::ConnectionRefused))?;
            Ok(Box::new(WanConnection {
                wan: self.0.clone(),
                site,
                node,
                env,
            }) as Box<dyn SiteConnection>)
        })
    }
}

impl SiteConnection for WanConnection {
    fn call(&mut self, message: Bytes) -> BoxFuture<'_, Result<Bytes, SiteError>> {
        let exchange = async {
            self.wan.travel_to(self.site).await;
            let sites = self.node.sites.clone();
            let may_lose = self.wan.loses_batches.load(Ordering::Relaxed)
                && self.env.random().is_multiple_of(8);
            let answering = async move {
                match sites.answer(message.clone()).await {
                    Ok(lost) if may_lose && lost.len() > 500 => sites.answer(message).await,
                    answer => answer,
                }
            };
            let answer = run_at(&self.env, answering).await;
            self.wan.travel_to(1 - self.site).await;
            answer.ok_or(unreachable(ErrorKind::ConnectionReset))?
        };
        Box::pin(async {
            timeout(SITE_SILENCE, exchange)
                .await
                .map_err(|_| unreachable(ErrorKind::TimedOut))?
        })
    }
}
