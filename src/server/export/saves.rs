//! `SAVE` and `BGSAVE`: write an export of the cluster to the RDB file in the data directory, where backup jobs expect it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::rdb_file::RdbFile;
use crate::observe::system::wall;
use crate::shared::spreading::sync_store;
use redynamo_commands::CommandError;
use redynamo_commands::core::facts::SaveFacts;
use redynamo_commands::node::follow::Follower;
use redynamo_executor::export::{Export, ExportError};
use redynamo_node::Node;
use redynamo_replication::step::scanner::ScanScope;
use redynamo_storage::capacity::DiskCapacity;

const IN_PROGRESS: &str = "ERR Background save already in progress";

/// Why the file was not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SaveError {
    #[error("it needs {0} bytes, which would leave too little disk space for writes")]
    NoSpace(u64),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Export(#[from] ExportError),
}

/// What to save, and where.
pub(crate) struct SaveOrder {
    pub(crate) node: Arc<Node>,
    pub(crate) scope: ScanScope,
    pub(crate) path: PathBuf,
    /// The bytes that must stay free on the disk.
    pub(crate) reserve: u64,
    /// The last time at which all writes were on disk, in seconds since the epoch.
    pub(crate) last_sync_s: u64,
}

/// Runs one save at a time, and remembers how the last one ended.
pub(crate) struct Saves(Mutex<SaveFacts>);

impl Saves {
    pub(crate) fn new() -> Arc<Saves> {
        Arc::new(Saves(Mutex::new(SaveFacts {
            last_s: wall().as_secs(),
            ..SaveFacts::default()
        })))
    }

    pub(crate) fn facts(&self) -> SaveFacts {
        self.0.lock().clone()
    }

    /// Begins a save, unless one is running. The caller must run the returned future to its end.
    pub(crate) fn begin(
        self: &Arc<Self>,
        order: SaveOrder,
    ) -> Result<impl Future<Output = Result<(), SaveError>> + use<>, CommandError> {
        let (began_s, mut facts) = (wall().as_secs(), self.0.lock());
        if facts.running_since_s.is_some() {
            return Err(IN_PROGRESS.into());
        }
        facts.running_since_s = Some(began_s);
        facts.pending_after_s.get_or_insert(order.last_sync_s);
        facts.count += 1;
        let this = self.clone();
        Ok(async move {
            let saved = order.run().await;
            let (now_s, mut facts) = (wall().as_secs(), this.0.lock());
            (facts.running_since_s, facts.has_failed) = (None, saved.is_err());
            facts.took_s = Some(now_s.saturating_sub(began_s));
            let path = order.path.display();
            match &saved {
                Ok(()) => {
                    (facts.last_s, facts.pending_after_s) = (now_s, None);
                    tracing::info!("DB saved on disk: {path}");
                }
                Err(error) => tracing::warn!("{path} could not be saved: {error}"),
            }
            saved
        })
    }
}

impl SaveOrder {
    async fn run(&self) -> Result<(), SaveError> {
        if let Some(Err(error)) = sync_store(&self.node).await {
            tracing::warn!("the requested sync to disk failed: {error}");
        }
        let wants = Follower {
            snapshot_only: true,
            ..Follower::default()
        };
        let export = Export::begin(&self.node.executor, self.scope, &wants).await?;
        let mut partial = self.path.clone();
        partial.as_mut_os_string().push(".partial");
        let written = tokio::select! {
            written = self.write(&export, wants, &partial) => written,
            error = export.send_keepalives_until_error() => Err(error.into()),
        };
        drop(export);
        let path = self.path.clone();
        let finishing = on_disk(move || match written {
            Ok(()) => replace(&partial, &path).map(Ok),
            Err(error) => {
                // There may be no such file yet.
                let _ = fs::remove_file(&partial);
                Ok(Err(error))
            }
        });
        finishing.await?
    }

    async fn write(&self, export: &Export, wants: Follower, to: &Path) -> Result<(), SaveError> {
        let mut source = RdbFile::of(&self.node.executor, export, wants).await?;
        let to = to.to_owned();
        let creating = on_disk(move || Ok((File::create(&to)?, DiskCapacity::measure(&to)?)));
        let (mut file, disk) = creating.await?;
        if disk.free < source.summary.bytes.saturating_add(self.reserve) {
            return Err(SaveError::NoSpace(source.summary.bytes));
        }
        while let Some(piece) = source.next().await? {
            file = on_disk(move || file.write_all(&piece).map(|()| file)).await?;
        }
        Ok(on_disk(move || file.sync_all()).await?)
    }
}

fn replace(partial: &Path, path: &Path) -> io::Result<()> {
    fs::rename(partial, path)?;
    let directory = path.parent().filter(|it| !it.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}
