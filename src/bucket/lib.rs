//! Backups in an S3-compatible bucket. Objects are uploaded in parts and downloaded in ranges, so only one piece is in memory and
//! only that piece is retried after a connection error.

mod s3;

use std::fmt;
use std::io::{self, Cursor, Read, Write};
use std::sync::Arc;

use self::s3::Client;
use redynamo_config::BucketConfig;
use redynamo_storage::backup::{Location, Upload};

/// S3's maximum number of parts in a multipart upload.
const MAX_PARTS: u16 = 10_000;

/// A backup location under a key prefix in an S3 bucket.
pub struct Bucket {
    client: Arc<Client>,
    config: BucketConfig,
}

impl Bucket {
    /// Prepares a client. No request is sent yet.
    pub fn new(config: BucketConfig) -> io::Result<Bucket> {
        Ok(Bucket {
            client: Arc::new(Client::new(&config)?),
            config,
        })
    }

    fn key(&self, backup: &str, file: &str) -> String {
        format!("{}{backup}/{file}", self.config.prefix)
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            format!("s3://{}/{}", self.config.name, self.config.prefix).trim_end_matches('/'),
        )
    }
}

impl Location for Bucket {
    fn backups(&self) -> io::Result<Vec<String>> {
        let prefix = &self.config.prefix;
        let found = self.client.list(prefix)?.prefixes;
        let names = found.iter().filter_map(|found| found.strip_prefix(prefix));
        Ok(names.map(|it| it.trim_end_matches('/').into()).collect())
    }

    fn files(&self, backup: &str) -> io::Result<Vec<String>> {
        let prefix = self.key(backup, "");
        let keys = self.client.list(&prefix)?.keys;
        let names = keys.iter().filter_map(|key| key.strip_prefix(&prefix));
        Ok(names.map(str::to_owned).collect())
    }

    fn open(&self, backup: &str, file: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(Download {
            client: self.client.clone(),
            key: self.key(backup, file),
            range: Cursor::default(),
            rest: Some(0),
        }))
    }

    fn create(&self, backup: &str, file: &str) -> io::Result<Box<dyn Upload>> {
        Ok(Box::new(ObjectUpload {
            client: self.client.clone(),
            key: self.key(backup, file),
            part: Vec::with_capacity(self.config.part_bytes),
            part_bytes: self.config.part_bytes,
            upload: None,
            etags: Vec::new(),
        }))
    }

    fn remove(&self, backup: &str, file: &str) -> io::Result<()> {
        Ok(self.client.delete(&self.key(backup, file))?)
    }
}

struct Download {
    client: Arc<Client>,
    key: String,
    range: Cursor<Vec<u8>>,
    /// The offset at which the next download request starts; `None` at the end of the object.
    rest: Option<u64>,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.range.position() == self.range.get_ref().len() as u64
            && let Some(offset) = self.rest
        {
            let (bytes, rest) = self.client.get(&self.key, offset)?;
            (self.range, self.rest) = (Cursor::new(bytes), rest);
        }
        self.range.read(buffer)
    }
}

struct ObjectUpload {
    client: Arc<Client>,
    key: String,
    part: Vec<u8>,
    part_bytes: usize,
    /// The id of the open multipart upload. An object of one part needs none.
    upload: Option<String>,
    etags: Vec<String>,
}

impl ObjectUpload {
    fn send_part(&mut self) -> io::Result<()> {
        let Ok(number @ ..=MAX_PARTS) = u16::try_from(self.etags.len() + 1) else {
            return Err(io::Error::other(format!(
                "more than {MAX_PARTS} parts are needed: raise backup-s3-part-size"
            )));
        };
        let ObjectUpload { client, key, .. } = self;
        let upload = match &self.upload {
            Some(upload) => upload,
            None => self.upload.insert(client.begin_upload(key)?),
        };
        let etag = client.put_part(key, upload, number, &self.part)?;
        self.etags.push(etag);
        self.part.clear();
        Ok(())
    }
}

impl Write for ObjectUpload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == self.part_bytes {
            self.send_part()?;
        }
        let taken = bytes.len().min(self.part_bytes - self.part.len());
        self.part.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for ObjectUpload {
    fn commit(mut self: Box<Self>) -> io::Result<()> {
        let Some(upload) = self.upload.clone() else {
            return Ok(self.client.put(&self.key, &self.part)?);
        };
        self.send_part()?;
        self.client
            .complete_upload(&self.key, &upload, &self.etags)?;
        self.upload = None;
        Ok(())
    }
}

impl Drop for ObjectUpload {
    fn drop(&mut self) {
        if let Some(upload) = &self.upload
            && let Err(error) = self.client.abort_upload(&self.key, upload)
        {
            tracing::info!(
                "The parts of the unfinished upload {} stay in the bucket: {error}",
                self.key
            );
        }
    }
}
