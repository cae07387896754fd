//! Reads the pieces of an archive. Every error names its file.

use std::io::{self, ErrorKind};

use super::{Archiver, BackupError, BackupResult, BackupSite};
use redynamo_base::history::log_event;
use redynamo_executor::export::frame::{BatchHeader, DataFrame};
use redynamo_storage::backup::pieces::{ArchiveCatalog, ArchivePiece, CutId};
use redynamo_storage::backup::{BackupReader, corruption_error};

/// The cut from which a run continues.
pub(super) struct ArchiveEnd {
    pub(super) cut: CutId,
    /// The time of the base on which it rests.
    pub(super) base_ms: u64,
    /// Its header, with the positions of all regions.
    pub(super) header: BatchHeader,
}

/// The frames of a file. All its methods block.
pub(super) struct FrameFile {
    reader: BackupReader,
    path: String,
    has_ended: bool,
}

fn error_in(path: &str, source: io::Error) -> BackupError {
    let path = path.to_owned();
    match source.kind() {
        ErrorKind::InvalidData => BackupError::Damaged { path, source },
        _ => BackupError::Io { path, source },
    }
}

impl FrameFile {
    pub(super) fn open(site: &BackupSite, file: &str) -> BackupResult<FrameFile> {
        let path = format!("{}/{}/{file}", site.location, site.name);
        let reader = site
            .location
            .open(&site.name, file)
            .and_then(BackupReader::new);
        Ok(FrameFile {
            reader: reader.map_err(|it| error_in(&path, it))?,
            path,
            has_ended: false,
        })
    }

    /// Opens a piece at its first batch, and returns it with its [`DataFrame::Origin`].
    pub(super) fn open_piece(
        site: &BackupSite,
        piece: ArchivePiece,
    ) -> BackupResult<(FrameFile, DataFrame)> {
        let name = piece.to_string();
        let mut file = FrameFile::open(site, &name)?;
        match (file.next()?, file.next()?) {
            (Some(origin @ DataFrame::Origin { .. }), Some(DataFrame::Label(label)))
                if label == name =>
            {
                Ok((file, origin))
            }
            _ => Err(file.damaged("it was written under another name")),
        }
    }

    pub(super) fn next(&mut self) -> BackupResult<Option<DataFrame>> {
        if self.has_ended {
            return Ok(None);
        }
        let frame = DataFrame::read(&mut self.reader).map_err(|it| error_in(&self.path, it))?;
        self.has_ended = frame.is_none();
        Ok(frame)
    }

    pub(super) fn damaged(&self, why: &str) -> BackupError {
        error_in(&self.path, corruption_error(why))
    }
}

/// Returns the headers of a piece's batches up to `until_ms`.
pub(super) fn read_headers(
    site: &BackupSite,
    piece: ArchivePiece,
    until_ms: u64,
) -> BackupResult<Vec<BatchHeader>> {
    let (mut file, _) = FrameFile::open_piece(site, piece)?;
    let mut headers: Vec<BatchHeader> = Vec::new();
    // This stops at the header of a large piece, without reading its rows.
    while headers
        .last()
        .is_none_or(|it| it.at_ms < until_ms.min(piece.last.ms))
    {
        match file.next()? {
            Some(DataFrame::Batch(header)) => headers.push(header),
            Some(_) => {}
            None => return Err(file.damaged("it lacks a batch")),
        }
    }
    headers.pop_if(|it| it.at_ms > until_ms);
    Ok(headers)
}

fn read_end(
    site: &BackupSite,
    catalog: &ArchiveCatalog,
    cut: CutId,
) -> BackupResult<Option<ArchiveEnd>> {
    let mut newest_first = Vec::new();
    for (piece, until) in catalog.chain_from(cut) {
        newest_first.extend(read_headers(site, piece, until.ms)?.into_iter().rev());
        if let Some(at) = newest_first.iter().position(|it| it.lists_all) {
            newest_first.truncate(at + 1);
            break;
        }
    }
    let header = newest_first.into_iter().rev().reduce(|earlier, mut later| {
        let mut positions = earlier.positions;
        positions.append(&mut later.positions);
        BatchHeader { positions, ..later }
    });
    let base_ms = catalog.chain_from(cut).last().map_or(0, |it| it.1.ms);
    Ok(header.map(|header| ArchiveEnd {
        cut,
        base_ms,
        header,
    }))
}

impl Archiver {
    /// Returns `None` if the archive has to begin with a base.
    pub(super) async fn read_end_of_archive(
        &self,
        site: &BackupSite,
    ) -> BackupResult<Option<ArchiveEnd>> {
        let catalog = self.with_location(site, ArchiveCatalog::read).await?;
        // Any cut will do. One that a fast clock has dated would put the new moments out of order.
        let Some(cut) = catalog.last_cut_before(self.core.env.now_ms()) else {
            return Ok(None);
        };
        let site = site.clone();
        match self
            .run_blocking(move || read_end(&site, &catalog, cut))
            .await
        {
            Err(error @ BackupError::Damaged { .. }) => {
                log_event!(warn, Backup, "The archive begins a new base, since {error}");
                Ok(None)
            }
            read => read,
        }
    }
}
