//! Loads the RDB file or AOF that Redis left in the directory of a node that founds a cluster.
//!
//! The importer does the work, as a client within this process. Neither clients nor peers are served meanwhile, so the
//! store holds nothing else, and an unfinished load is simply discarded at the next start ([`format::begin_load`]).

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use super::StartError;
use redynamo_admin::Operations;
use redynamo_commands::Session;
use redynamo_config::{Config, Requirement, Sources};
use redynamo_server::Server;
use redynamo_storage::format;
use redynamo_tls::Stream;

/// The blocking import function, which the crate `redynamo-import` supplies.
pub type LoadFile = fn(&FirstLoad, LocalConnector) -> Result<(), StartError>;

/// The Redis data file that a new node loads at its first start.
#[derive(Clone)]
pub struct FirstLoad {
    /// The file, or the manifest of a multi-part AOF.
    pub path: PathBuf,
    pub is_aof: bool,
    /// The value of `aof-load-truncated`.
    pub accepts_truncated: bool,
    /// The importer's state directory.
    pub state: PathBuf,
}

/// Opens in-process connections to this node, for the import at startup.
pub struct LocalConnector {
    /// A private server that accepts commands while the public one replies `LOADING`. The configured users, renamed commands and
    /// client limits do not apply to it.
    server: Arc<Server>,
    runtime: Handle,
}

impl LocalConnector {
    fn for_server(public: &Arc<Server>) -> Result<LocalConnector, StartError> {
        let flags = [format!("--databases={}", public.node().options().databases)];
        let settings = Arc::new(Sources::load_flags(&[], &flags).map_err(StartError::from_error)?);
        let server = Server::new(
            public.current().clone(),
            settings,
            Arc::default(),
            None,
            &Operations,
        );
        // Creating the import's private server has applied its settings to the node, which both servers share. Restore the
        // settings of the public server.
        public.switch_to(public.node());
        Ok(LocalConnector {
            server,
            runtime: Handle::current(),
        })
    }

    /// Opens an in-process connection with all permissions.
    pub fn connect(&self) -> io::Result<UnixStream> {
        let _context = self.runtime.enter();
        let (client, served) = UnixStream::pair()?;
        served.set_nonblocking(true)?;
        let stream = Stream::Unix(tokio::net::UnixStream::from_std(served)?);
        let id = self.server.client_register().next_id();
        let session = Session::new(id, String::new(), String::new(), true);
        self.server.clone().serve(stream, Requirement::No, session);
        Ok(client)
    }
}

impl FirstLoad {
    /// Chooses the file to load, as Redis does. If there is one, marks the store to be discarded unless the load completes.
    pub(super) fn prepare(config: &Config) -> Result<Option<FirstLoad>, StartError> {
        let files = &config.redis_files;
        let (chosen, why_not_the_other) = if files.uses_aof {
            let why = "with 'appendonly yes' only an AOF is loaded";
            (find_aof(config), why)
        } else {
            let why = "loading an AOF needs 'appendonly yes'";
            (find_in_data_dir(config, &files.rdb), why)
        };
        if chosen.is_none() || !files.uses_aof && find_aof(config).is_some() {
            warn_not_loaded(config, why_not_the_other);
        }
        let Some(path) = chosen else { return Ok(None) };
        Ok(Some(FirstLoad {
            path,
            is_aof: files.uses_aof,
            accepts_truncated: files.accepts_truncated,
            state: format::begin_load(&config.dir).map_err(StartError::from_error)?,
        }))
    }

    /// Loads the file into the node of `server`, and makes the result durable.
    pub(super) async fn load_file(
        &self,
        server: &Arc<Server>,
        importer: LoadFile,
    ) -> Result<(), StartError> {
        let path = self.path.display();
        tracing::info!("Loading {path}");
        let own = LocalConnector::for_server(server)?;
        let (load, node) = (self.clone(), server.node());
        let dir = server.settings().config().dir.clone();
        let memory = server.watch_memory();
        let loaded = spawn_blocking(move || {
            importer(&load, own)?;
            let committer = node.replica().committer();
            Handle::current()
                .block_on(committer.wait(committer.last_submitted()))
                .map_err(StartError::from_error)?;
            committer.sync().map_err(StartError::from_error)?;
            format::finish_load(&dir).map_err(StartError::from_error)
        })
        .await;
        memory.abort();
        loaded.map_err(StartError::from_error)??;
        tracing::info!("Loaded {path}; it is left as it is, and will not be read again");
        Ok(())
    }
}

/// Warns that Redis' data in a new node's directory is not loaded, if there is any.
pub(super) fn warn_not_loaded(config: &Config, why: &str) {
    if let Some(path) =
        find_aof(config).or_else(|| find_in_data_dir(config, &config.redis_files.rdb))
    {
        let path = path.display();
        tracing::warn!(
            "{path} is not loaded: {why}. If you need its keys, run 'redynamo import {path}'"
        );
    }
}

fn find_aof(config: &Config) -> Option<PathBuf> {
    let files = &config.redis_files;
    find_in_data_dir(config, &files.manifest)
        .or_else(|| find_in_data_dir(config, &files.single_aof))
}

/// Looks for a file in the data directory. If access fails, the file counts as present, so that the node does not start empty.
fn find_in_data_dir(config: &Config, name: &Path) -> Option<PathBuf> {
    let path = config.dir.join(name);
    (name.file_name().is_some() && path.try_exists().unwrap_or(true)).then_some(path)
}
