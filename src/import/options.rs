//! The options of an import.

use std::path::PathBuf;
use std::time::Duration;

use super::entrance::Entrance;
use redynamo_base::glob;
use redynamo_base::kind::Kind;

/// How long a source or target that is unavailable is retried by default.
pub const RETRY: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Import {
    pub origin: ImportOrigin,
    pub filter: Filter,
    pub policy: ExistingKeyPolicy,
    pub dry_run: bool,
    pub list_omitted: bool,
    pub partial: bool,
    pub restart: bool,
    pub state: Option<PathBuf>,
    pub retry: Duration,
}

#[derive(Debug)]
pub enum ImportOrigin {
    Server(Entrance),
    File(PathBuf),
}

/// What happens to a key that the target had before the import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingKeyPolicy {
    Fail,
    Skip,
    Replace,
}

/// Which keys are imported, and into which database.
#[derive(Debug, Default)]
pub struct Filter {
    pub only_db: Option<u64>,
    pub moved: Vec<(u64, u64)>,
    pub patterns: Vec<String>,
    pub kinds: Vec<Kind>,
}

impl Filter {
    pub(crate) fn takes_db(&self, db: u64) -> bool {
        self.only_db.is_none_or(|only| only == db)
    }

    pub(crate) fn takes_key(&self, key: &[u8]) -> bool {
        let matches = |pattern: &String| glob::matches(pattern.as_bytes(), key);
        self.patterns.is_empty() || self.patterns.iter().any(matches)
    }

    pub(crate) fn takes_kind(&self, kind: Kind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }

    /// Returns the target database for source database `db`. Returns `None` if another source database is mapped to that target,
    /// because an import never merges databases.
    pub(crate) fn target_db(&self, db: u64) -> Option<u64> {
        let moved = self.moved.iter().find(|(from, _)| *from == db);
        let target = moved.map_or(db, |(_, to)| *to);
        (self.source_db(target) == db).then_some(target)
    }

    pub(crate) fn source_db(&self, db: u64) -> u64 {
        let moved = self.moved.iter().find(|(_, to)| *to == db);
        moved.map_or(db, |(from, _)| *from)
    }
}

impl Import {
    /// Returns the default options for importing a file.
    pub(super) fn of_file(path: PathBuf) -> Import {
        Import {
            origin: ImportOrigin::File(path),
            filter: Filter::default(),
            policy: ExistingKeyPolicy::Fail,
            dry_run: false,
            list_omitted: false,
            partial: false,
            restart: false,
            state: None,
            retry: RETRY,
        }
    }
}
