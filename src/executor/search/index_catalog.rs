//! The definitions and aliases of all indexes: a hash in the cluster's internal database. A field is a name, and its value is the
//! encoded `FT.CREATE` or `FT.ALIASADD` command. Every command reads it anew, so no node acts on an outdated definition.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Searcher;
use crate::scripts::script::INTERNAL_DB_QUORUM;
use redynamo_base::id::Db;
use redynamo_base::wire::Wire;
use redynamo_commands::core::call::Cursor;
use redynamo_commands::core::operator::RestoredNames;
use redynamo_replication::shared::transaction::build_exec_task;
use redynamo_replication::{CommandResult, arguments};
use redynamo_resp::Reply;
use redynamo_search::refusals::{no_such_index, over_limit, unsupported};
use redynamo_search::{IndexDefinition, SearchResult};

pub const CATALOG_KEY: &[u8] = b"indexes";
const MAX_ENTRIES: usize = 4_096;
const MAX_NAME_BYTES: usize = 1_024;
const CREATE: Bytes = Bytes::from_static(b"FT.CREATE");
const ALIAS: Bytes = Bytes::from_static(b"FT.ALIASADD");

/// Each name with the command that defines it.
#[derive(Clone, Default)]
pub struct Catalog(BTreeMap<Bytes, Vec<Bytes>>);

/// Returns the index that an entry names, if it is an alias.
fn alias_target(command: &[Bytes]) -> Option<&Bytes> {
    command.get(2).filter(|_| command[0] == ALIAS)
}

impl Catalog {
    /// Takes the values of the stored hash.
    pub(crate) fn decode(values: impl IntoIterator<Item = Bytes>) -> Catalog {
        let mut catalog = Catalog::default();
        let commands = values.into_iter().flat_map(Vec::<Bytes>::from_bytes);
        catalog
            .0
            .extend(commands.filter_map(|it| Some((it.get(1)?.clone(), it))));
        catalog
    }

    pub(super) fn index_names(&self) -> impl Iterator<Item = &Bytes> {
        self.0.keys().filter(|it| self.has_index(it))
    }

    /// Returns the encoded definitions.
    pub fn definitions(&self) -> Vec<Bytes> {
        self.0
            .values()
            .filter(|it| alias_target(it).is_none())
            .map(Wire::to_bytes)
            .collect()
    }

    /// Returns each alias with the name of its index.
    pub fn aliases(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.0
            .iter()
            .filter_map(|(name, command)| Some((name, alias_target(command)?)))
    }

    pub(super) fn has_index(&self, name: &Bytes) -> bool {
        self.0
            .get(name)
            .is_some_and(|it| alias_target(it).is_none())
    }

    fn insert(&mut self, name: &Bytes, command: Vec<Bytes>) -> SearchResult<()> {
        if name.len() > MAX_NAME_BYTES {
            return Err(over_limit("The length of the name", MAX_NAME_BYTES));
        }
        self.0.insert(name.clone(), command);
        if self.0.len() > MAX_ENTRIES {
            return Err(over_limit("The number of indexes and aliases", MAX_ENTRIES));
        }
        Ok(())
    }

    pub(super) fn create(&mut self, args: &[Bytes]) -> SearchResult<()> {
        if args.get(1).is_some_and(|it| self.0.contains_key(it)) {
            return Err("SEARCH_INDEX_EXISTS Index already exists".into());
        }
        let name = IndexDefinition::parse(args)?.name;
        self.insert(&name, [&[CREATE], &args[1..]].concat())
    }

    pub(super) fn add_fields(&mut self, name: &Bytes, mut rest: Cursor) -> SearchResult<()> {
        if rest.take("SKIPINITIALSCAN") {
            return Err(unsupported("SKIPINITIALSCAN in FT.ALTER"));
        }
        if !(rest.take("SCHEMA") && rest.take("ADD")) {
            return Err("SEARCH_PARSE_ARGS ALTER must be followed by SCHEMA ADD".into());
        }
        let command = self.0.get_mut(name).ok_or_else(|| no_such_index(name))?;
        command.extend_from_slice(rest.rest());
        IndexDefinition::parse(command).map(drop)
    }

    pub(super) fn drop_index(&mut self, name: &Bytes) -> SearchResult<()> {
        self.0
            .retain(|_, command| alias_target(command) != Some(name));
        self.0
            .remove(name)
            .map(drop)
            .ok_or_else(|| no_such_index(name))
    }

    pub(super) fn set_alias(
        &mut self,
        alias: &Bytes,
        index: &Bytes,
        may_replace: bool,
    ) -> SearchResult<()> {
        if !self.has_index(index) {
            Err("SEARCH_INDEX_NOT_FOUND Unknown index name (or name is an alias itself)".into())
        } else if self.has_index(alias) {
            Err("SEARCH_ALIAS_CONFLICT Alias conflicts with an existing index name".into())
        } else if self.0.contains_key(alias) && !may_replace {
            Err("SEARCH_INDEX_EXISTS Alias already exists".into())
        } else {
            self.insert(alias, vec![ALIAS, alias.clone(), index.clone()])
        }
    }

    pub(super) fn delete_alias(&mut self, alias: &Bytes) -> SearchResult<()> {
        let removed = self.0.remove(alias).filter(|it| alias_target(it).is_some());
        removed.map(drop).ok_or("Alias does not exist".into())
    }

    /// Adds the entries of a backup. A name in use keeps its meaning, unless `replace` is set.
    fn restore(&mut self, backup: &Catalog, replace: bool) -> RestoredNames {
        let mut restored = RestoredNames::default();
        for (name, command) in &backup.0 {
            match self.0.get(name) {
                Some(present) if present == command => {}
                Some(_) if !replace => restored.skipped.push(name.clone()),
                _ => {
                    restored.written += 1;
                    self.0.insert(name.clone(), command.clone());
                }
            }
        }
        restored
    }
}

type CatalogChange<'a> = &'a (dyn Fn(&mut Catalog) -> SearchResult<()> + Sync);

impl Searcher<'_> {
    pub(super) async fn read_internal(self, args: &[&[u8]]) -> Result<Vec<Bytes>, CommandResult> {
        let read = self.0.script_catalog().run_on_internal_db(args).await;
        match read.reply.into_whole() {
            Reply::Array(items) => Ok(items
                .into_iter()
                .filter_map(|it| {
                    if let Reply::Bulk(value) = it {
                        Some(value)
                    } else {
                        None
                    }
                })
                .collect()),
            reply => Err(CommandResult { reply, ..read }),
        }
    }

    pub async fn read_catalog(self) -> Result<Catalog, CommandResult> {
        self.read_internal(&[b"HVALS", CATALOG_KEY])
            .await
            .map(Catalog::decode)
    }

    /// Looks up an index by its name or an alias.
    pub(super) async fn find_index(self, name: &Bytes) -> Result<IndexDefinition, CommandResult> {
        Ok(self
            .find_index_if_any(name)
            .await?
            .ok_or_else(|| no_such_index(name))?)
    }

    pub(super) async fn find_index_if_any(
        self,
        name: &Bytes,
    ) -> Result<Option<IndexDefinition>, CommandResult> {
        let mut catalog = Catalog::default();
        if name.len() <= MAX_NAME_BYTES {
            catalog = Catalog::decode(self.read_internal(&[b"HMGET", CATALOG_KEY, name]).await?);
        }
        // An alias is read together with its index, which may be dropped as soon as the alias has moved.
        if catalog.aliases().next().is_some() {
            catalog = self.read_catalog().await?;
        }
        let target = catalog
            .0
            .get(name)
            .and_then(|it| alias_target(it))
            .unwrap_or(name);
        Ok(catalog
            .0
            .get(target)
            .map(|it| IndexDefinition::parse(it))
            .transpose()?)
    }

    /// Changes the catalog in one step, and tells the nodes. Starts over if another change comes between.
    pub(super) async fn change_catalog(
        self,
        change: CatalogChange<'_>,
    ) -> Result<Reply, CommandResult> {
        let key = [Bytes::from(CATALOG_KEY)];
        loop {
            let watched = self
                .0
                .fetch_watched_key_fingerprints(Db::OWN, INTERNAL_DB_QUORUM, &key)
                .await?;
            let before = self.read_catalog().await?;
            let (mut after, mut commands) = (before.clone(), Vec::new());
            change(&mut after)?;
            for name in before.0.keys().filter(|it| !after.0.contains_key(*it)) {
                commands.push(arguments(["HDEL".into(), key[0].clone(), name.clone()]));
            }
            for (name, command) in after.0.iter().filter(|it| before.0.get(it.0) != Some(it.1)) {
                commands.push(arguments([
                    "HSET".into(),
                    key[0].clone(),
                    name.clone(),
                    command.to_bytes(),
                ]));
            }
            let task = build_exec_task(
                Db::OWN,
                INTERNAL_DB_QUORUM,
                &watched,
                commands.iter().map(|it| (Db::OWN, it)),
            );
            let done = Box::pin(self.0.run(task)).await;
            match done.reply {
                Reply::NilArray => {}
                Reply::Array(replies) => {
                    self.announce_catalog().await;
                    return replies
                        .into_iter()
                        .find(Reply::is_error)
                        .map_or(Ok(Reply::ok()), |it| Err(it.into()));
                }
                _ => return Err(done),
            }
        }
    }

    /// Drops all indexes after a flush of their database, as Redis does. Returns the result of both.
    pub async fn drop_indexes_after(self, flush: CommandResult) -> CommandResult {
        // A flush may need fewer nodes than the catalog does. That must not fail it where search is not in use.
        let is_used = async {
            self.0.replica().change_log().is_active()
                || self.read_catalog().await.is_ok_and(|it| !it.0.is_empty())
        };
        let clear = |catalog: &mut Catalog| {
            catalog.0.clear();
            Ok(())
        };
        if !flush.reply.is_error() && is_used.await && self.change_catalog(&clear).await.is_err() {
            return CommandResult::unknown_outcome(
                "the keys are deleted, but perhaps not the search indexes",
            );
        }
        flush
    }

    pub(crate) async fn restore_catalog(
        self,
        backup: &Catalog,
        replace: bool,
    ) -> Result<RestoredNames, CommandResult> {
        let restored = parking_lot::Mutex::default();
        let restore = |catalog: &mut Catalog| {
            *restored.lock() = catalog.restore(backup, replace);
            Ok(())
        };
        self.change_catalog(&restore).await?;
        Ok(restored.into_inner())
    }
}
