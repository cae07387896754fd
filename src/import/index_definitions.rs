//! Imports the definitions of search indexes, with the same conflict policy as keys. Each step may be repeated.

use bytes::Bytes;

use super::copier::Copier;
use super::error::{ImportError, Result};
use super::error_code::{is_defined_already, is_missing_index};
use super::libraries::library;
use super::ownership::KeyClaim;
use super::state::{Name, Table};
use super::wire::{Args, args, bulk, one_line};
use redynamo_rdb::saved_indexes::SavedIndex;
use redynamo_replication::CommandResult;
use redynamo_resp::Reply;
use redynamo_resp::parts::field;
use redynamo_search::IndexDefinition;

/// Sets an index or alias apart from the libraries in the import state. Their names have no spaces.
pub(crate) const INDEX_MARK: &[u8] = b"index ";

fn state_name(index: &[u8]) -> Name {
    library(&[INDEX_MARK, index].concat())
}

/// Returns the part of a command's name after `FT.`, or after the `_FT.` that Redis 8 logs.
pub(crate) fn search_verb(command: &[u8]) -> Option<&[u8]> {
    command
        .strip_prefix(b"FT.")
        .or(command.strip_prefix(b"_FT."))
}

impl Copier<'_> {
    pub(crate) fn copies_indexes(&self) -> bool {
        self.copies_libraries && self.filter().takes_db(0)
    }

    /// Returns the target's index that has this name or alias.
    fn find_index(&mut self, name: &Bytes) -> Result<Option<Bytes>> {
        if !self.job.has_target() {
            return Ok(None);
        }
        let info = self
            .target()?
            .ask_all(0, &[args!["FT.INFO", name.clone()]])?;

        match info.first() {
            Some(Reply::Error(why)) if !is_missing_index(why) => {
                Err(ImportError::TargetRefuses(one_line(why)))
            }
            info => Ok(info.and_then(|it| bulk(field(it, "index_name")))),
        }
    }

    fn is_imported_index(&mut self, name: &Bytes) -> Result<bool> {
        match self.find_index(name)? {
            Some(index) => Ok(self.state.has(Table::Indexes, &state_name(&index))?),
            None => Ok(false),
        }
    }

    /// Returns whether the import may give `name` to an index or alias.
    fn claim_index_name(&mut self, name: &Bytes) -> Result<bool> {
        if !self.copies_indexes() {
            return Ok(false);
        }
        if self.place_db(0) != Some(0) {
            self.omit("only database 0 has search indexes", &state_name(name))?;
            return Ok(false);
        }
        if self.find_index(name)?.is_none() || self.is_imported_index(name)? {
            return Ok(true);
        }
        self.state.add(Table::Existing, &state_name(name))?;
        self.has_existing = true;
        Ok(self.claim(&state_name(name))? != KeyClaim::Denied)
    }

    pub(crate) fn check_index_conflicts(&mut self, indexes: &[SavedIndex]) -> Result<()> {
        let mut names = indexes
            .iter()
            .flat_map(|it| std::iter::once(&it.name).chain(&it.aliases));
        names.try_for_each(|name| self.claim_index_name(name).map(drop))
    }

    pub(crate) fn load_indexes(
        &mut self,
        indexes: &[SavedIndex],
        unread: Option<String>,
    ) -> Result<()> {
        if !self.copies_indexes() {
            return Ok(());
        }
        for index in indexes {
            self.create_index(&index.name, &index.arguments)?;
            for alias in &index.aliases {
                self.set_alias(alias, &index.name)?;
            }
            if index.has_synonyms {
                self.omit("synonyms are not supported", &state_name(&index.name))?;
            }
        }
        Ok(unread.map_or(Ok(()), |what| self.state.omit("not supported", &what))?)
    }

    fn create_index(&mut self, name: &Bytes, arguments: &[Bytes]) -> Result<()> {
        let command = [&args!["FT.CREATE", name.clone()][..], arguments].concat();
        // Checking here serves a dry run, and keeps an index whose replacement would be refused.
        if let Err(error) = IndexDefinition::parse(&command) {
            return self.report_refusal(name, Some(CommandResult::from(error).reply));
        }
        if !self.claim_index_name(name)? {
            return Ok(());
        }
        self.state.add(Table::Indexes, &state_name(name))?;
        self.state.flush()?;
        if let Some(index) = self.find_index(name)? {
            let removal = if index == *name {
                "FT.DROPINDEX"
            } else {
                "FT.ALIASDEL"
            };
            self.run_keyless(args![removal, name.clone()])?;
        }
        self.define(name, command)
    }

    fn set_alias(&mut self, alias: &Bytes, index: &Bytes) -> Result<()> {
        if self.is_imported_index(index)? && self.claim_index_name(alias)? {
            self.define(alias, args!["FT.ALIASUPDATE", alias.clone(), index.clone()])?;
        }
        Ok(())
    }

    fn define(&mut self, name: &Bytes, command: Args) -> Result<()> {
        match self.run_keyless(command)? {
            // An earlier attempt has succeeded.
            Some(Reply::Error(why)) if is_defined_already(&why) => Ok(()),
            reply => self.report_refusal(name, reply),
        }
    }

    fn report_refusal(&self, name: &Bytes, reply: Option<Reply>) -> Result<()> {
        if let Some(Reply::Error(why)) = reply {
            let reason = format!("the definition was refused ({})", one_line(&why));
            self.omit(&reason, &state_name(name))?;
        }
        Ok(())
    }

    fn delete_index(&mut self, name: &Bytes) -> Result<()> {
        if let Some(index) = self.find_index(name)?
            && self.state.has(Table::Indexes, &state_name(&index))?
        {
            self.run_keyless(args!["FT.DROPINDEX", index.clone()])?;
            self.state.remove(Table::Indexes, &state_name(&index))?;
        }
        Ok(())
    }

    pub(crate) fn delete_indexes(&mut self) -> Result<()> {
        for name in self.state.names(Table::Indexes) {
            self.delete_index(&name?.key.slice(INDEX_MARK.len()..))?;
        }
        Ok(())
    }

    /// Applies an `FT.*` command of the source. The source logs the deletion of an index's documents separately.
    pub(crate) fn change_indexes(
        &mut self,
        command: &[u8],
        name: &Bytes,
        rest: &[Bytes],
    ) -> Result<()> {
        match (search_verb(command).unwrap_or_default(), rest) {
            _ if !self.copies_indexes() => {}
            (b"CREATE" | b"_CREATEIFNX", _) => self.create_index(name, rest)?,
            (b"DROP" | b"_DROPIFX" | b"DROPINDEX" | b"_DROPINDEXIFX", _) => {
                self.delete_index(name)?
            }
            (b"ALIASADD" | b"_ALIASADDIFNX" | b"ALIASUPDATE", [index]) => {
                self.set_alias(name, index)?
            }
            (b"ALIASDEL" | b"_ALIASDELIFX", _) => {
                if self.is_imported_index(name)? {
                    self.run_keyless(args!["FT.ALIASDEL", name.clone()])?;
                }
            }
            (b"ALTER" | b"_ALTERIFNX", _) => {
                if self.is_imported_index(name)? {
                    self.define(name, [&args!["FT.ALTER", name.clone()][..], rest].concat())?;
                }
            }
            _ => {
                let subject = format!("{} {}", one_line(command), one_line(name));
                self.state.omit("unsupported command", &subject)?;
            }
        }
        Ok(())
    }
}
