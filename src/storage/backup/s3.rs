//! Requests to an S3-compatible service: signed by `rusty-s3`, sent by `ureq`, and retried while that may help.
//!
//! A signed URL grants access, and some services quote the request in their errors. So errors carry no URL, and of a
//! response only its status and error code.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Credentials, Method, S3Action, UrlStyle};
use ureq::Agent;
use ureq::http::{Request, Response};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use x509_cert::der::Decode;

use crate::config::BucketConfig;

/// Pauses before the second and later attempts of a request.
const PAUSES_MS: [u64; 5] = [100, 300, 900, 2_000, 4_000];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long one attempt may take, and how long its signature is valid.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(900);
/// Bytes of an object that one request fetches.
const RANGE_BYTES: u64 = 4 << 20;
const MAX_RESPONSE_BYTES: u64 = 2 * RANGE_BYTES;

#[derive(Debug, thiserror::Error)]
pub(super) enum S3Error {
    #[error(
        "no credentials for the bucket: set backup-s3-access-key and backup-s3-secret-key, or AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY"
    )]
    NoCredentials,
    #[error(
        "no certificate authority could be read: check backup-s3-ca-cert-file, or install the system's"
    )]
    NoAuthorities,
    #[error(
        "backup-s3-endpoint, backup-s3-url-style and the bucket's name do not make a valid URL"
    )]
    Url,
    #[error("the bucket cannot be reached: {0}")]
    Transport(String),
    #[error("TLS with the bucket failed: {0}")]
    Tls(String),
    #[error("the bucket answered {status} {code}{}", advice(*.status, .code))]
    Refused { status: u16, code: String },
    #[error("the response has no valid {0}: check backup-s3-endpoint")]
    Malformed(&'static str),
}

fn advice(status: u16, code: &str) -> &'static str {
    match (status, code) {
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
            ": check the access key and the secret key"
        }
        (_, "ExpiredToken" | "InvalidToken") => ": renew the session token",
        (_, "NoSuchBucket") => ": create the bucket, or check backup-location",
        (300..=399, _) | (_, "AuthorizationQueryParametersError") => {
            ": check backup-s3-region and backup-s3-endpoint"
        }
        (401 | 403, _) => ": check the credentials, their permissions and this machine's clock",
        _ => "",
    }
}

impl S3Error {
    fn has_code(&self, wanted: &str) -> bool {
        matches!(self, S3Error::Refused { code, .. } if code == wanted)
    }

    fn is_transient(&self) -> bool {
        matches!(
            self,
            S3Error::Transport(_)
                | S3Error::Refused {
                    status: 200 | 408 | 429 | 500 | 502..=504,
                    ..
                }
        ) || self.has_code("RequestTimeout")
    }
}

impl From<ureq::Error> for S3Error {
    fn from(error: ureq::Error) -> S3Error {
        match error {
            ureq::Error::BadUri(_) | ureq::Error::Http(_) => S3Error::Url,
            ureq::Error::Rustls(error) => S3Error::Tls(error.to_string()),
            ureq::Error::Io(error) => {
                match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                    Some(rustls::Error::InvalidCertificate(_)) => S3Error::Tls(error.to_string()),
                    _ => S3Error::Transport(error.to_string()),
                }
            }
            error => S3Error::Transport(error.to_string()),
        }
    }
}

impl From<S3Error> for io::Error {
    fn from(error: S3Error) -> io::Error {
        let kind = if error.has_code("NoSuchKey") {
            io::ErrorKind::NotFound
        } else {
            io::ErrorKind::Other
        };
        io::Error::new(kind, error)
    }
}

type Result<T> = std::result::Result<T, S3Error>;

pub(super) struct Client {
    agent: Agent,
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
}

impl Client {
    pub(super) fn new(config: &BucketConfig, now_ms: u64) -> Result<Client> {
        let (Some(key), Some(secret)) = (&config.access_key, &config.secret_key) else {
            return Err(S3Error::NoCredentials);
        };
        let credentials = match &config.session_token {
            Some(token) => {
                Credentials::new_with_token(key.as_str(), secret.as_str(), token.as_str())
            }
            None => Credentials::new(key.as_str(), secret.as_str()),
        };
        let style = if config.virtual_host {
            UrlStyle::VirtualHost
        } else {
            UrlStyle::Path
        };
        let endpoint = config.endpoint.parse().map_err(|_| S3Error::Url)?;
        let bucket =
            rusty_s3::Bucket::new(endpoint, style, config.name.clone(), config.region.clone())
                .map_err(|_| S3Error::Url)?;
        let encrypted = bucket.base_url().scheme() == "https";
        let roots = if encrypted {
            authorities(config.authority_file.as_deref(), now_ms)?
        } else {
            Vec::new()
        };
        #[allow(
            deprecated,
            reason = "ring is the provider of the whole program, see tls::suites"
        )]
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .root_certs(RootCerts::new_with_certs(&roots))
            .build();
        let agent = Agent::config_builder()
            .tls_config(tls)
            .user_agent(concat!("redynamo/", env!("CARGO_PKG_VERSION")))
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(IDLE_TIMEOUT))
            .timeout_per_write(Some(IDLE_TIMEOUT))
            .timeout_global(Some(REQUEST_TIMEOUT))
            .build()
            .new_agent();
        Ok(Client {
            agent,
            bucket,
            credentials,
        })
    }

    /// All pages of the listing of what lies directly below `prefix`.
    pub(super) fn list(&self, prefix: &str) -> Result<Vec<ListObjectsV2Response>> {
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(prefix);
        action.with_delimiter("/");
        let mut pages: Vec<ListObjectsV2Response> = Vec::new();
        loop {
            let response = self.send(&action, None, &[])?;
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(response.body()))
                .map_err(|_| S3Error::Malformed("listing"))?;
            let token = page.next_continuation_token.clone();
            if pages
                .iter()
                .any(|earlier| earlier.next_continuation_token == token)
            {
                return Err(S3Error::Malformed("continuation token"));
            }
            pages.push(page);
            let Some(token) = token else { return Ok(pages) };
            action.query_mut().remove("continuation-token");
            action.with_continuation_token(token);
        }
    }

    /// Some bytes of an object from `offset` on, and the offset of the rest if there is any.
    pub(super) fn get(&self, key: &str, offset: u64) -> Result<(Vec<u8>, Option<u64>)> {
        let range = format!("bytes={offset}-{}", offset + RANGE_BYTES - 1);
        let response = match self.send(
            &self.bucket.get_object(Some(&self.credentials), key),
            Some(&range),
            &[],
        ) {
            // The object ends exactly at the offset.
            Err(S3Error::Refused { status: 416, .. }) => return Ok((Vec::new(), None)),
            response => response?,
        };
        if offset > 0 && response.status() != 206 {
            return Err(S3Error::Malformed("range"));
        }
        let bytes = response.into_body();
        let rest = (bytes.len() as u64 == RANGE_BYTES).then_some(offset + RANGE_BYTES);
        Ok((bytes, rest))
    }

    pub(super) fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        self.send(
            &self.bucket.put_object(Some(&self.credentials), key),
            None,
            bytes,
        )
        .map(drop)
    }

    pub(super) fn delete(&self, key: &str) -> Result<()> {
        match self.send(
            &self.bucket.delete_object(Some(&self.credentials), key),
            None,
            &[],
        ) {
            Err(error) if error.has_code("NoSuchKey") => Ok(()),
            response => response.map(drop),
        }
    }

    /// Begins a multipart upload and returns its id.
    pub(super) fn begin_upload(&self, key: &str) -> Result<String> {
        let response = self.send(
            &self
                .bucket
                .create_multipart_upload(Some(&self.credentials), key),
            None,
            &[],
        )?;
        let upload =
            CreateMultipartUpload::parse_response(&String::from_utf8_lossy(response.body()));
        upload
            .map(|upload| upload.upload_id().to_owned())
            .map_err(|_| S3Error::Malformed("upload id"))
    }

    /// Uploads a part and returns its ETag.
    pub(super) fn put_part(
        &self,
        key: &str,
        upload: &str,
        number: u16,
        bytes: &[u8],
    ) -> Result<String> {
        let response = self.send(
            &self
                .bucket
                .upload_part(Some(&self.credentials), key, number, upload),
            None,
            bytes,
        )?;
        let etag = response
            .headers()
            .get("etag")
            .and_then(|etag| etag.to_str().ok());
        etag.map(str::to_owned).ok_or(S3Error::Malformed("ETag"))
    }

    pub(super) fn complete_upload(&self, key: &str, upload: &str, etags: &[String]) -> Result<()> {
        let etags = etags.iter().map(String::as_str);
        let action =
            self.bucket
                .complete_multipart_upload(Some(&self.credentials), key, upload, etags);
        match self.send(&action, None, action.clone().body().as_bytes()) {
            // An earlier attempt may have succeeded although its response was lost.
            Err(error) if error.has_code("NoSuchUpload") && self.get(key, 0).is_ok() => Ok(()),
            response => response.map(drop),
        }
    }

    /// Makes one attempt only: it usually follows a request that has used up its retries.
    pub(super) fn abort_upload(&self, key: &str, upload: &str) -> Result<()> {
        self.attempt(
            &self
                .bucket
                .abort_multipart_upload(Some(&self.credentials), key, upload),
            None,
            &[],
        )
        .map(drop)
    }

    fn send<'a>(
        &self,
        action: &impl S3Action<'a>,
        range: Option<&str>,
        body: &[u8],
    ) -> Result<Response<Vec<u8>>> {
        for pause in PAUSES_MS {
            match self.attempt(action, range, body) {
                Err(error) if error.is_transient() => {
                    std::thread::sleep(Duration::from_millis(pause))
                }
                outcome => return outcome,
            }
        }
        self.attempt(action, range, body)
    }

    fn attempt<'a, A: S3Action<'a>>(
        &self,
        action: &A,
        range: Option<&str>,
        body: &[u8],
    ) -> Result<Response<Vec<u8>>> {
        let mut request = Request::builder()
            .method(A::METHOD.to_str())
            .uri(action.sign(REQUEST_TIMEOUT).as_str());
        if let Some(range) = range {
            request = request.header("range", range);
        }
        let response = if matches!(A::METHOD, Method::Put | Method::Post) {
            self.agent
                .run(request.body(body).map_err(|_| S3Error::Url)?)?
        } else {
            self.agent
                .run(request.body(()).map_err(|_| S3Error::Url)?)?
        };
        let (head, body) = response.into_parts();
        let body = body
            .into_with_config()
            .limit(MAX_RESPONSE_BYTES)
            .read_to_vec()?;
        // Completing an upload can fail after the status 200 has been sent.
        let failed_late = matches!(A::METHOD, Method::Post) && error_code(&body).is_some();
        if failed_late || !head.status.is_success() {
            let code = error_code(&body)
                .or(head.status.canonical_reason())
                .unwrap_or_default();
            return Err(S3Error::Refused {
                status: head.status.as_u16(),
                code: code.to_owned(),
            });
        }
        Ok(Response::from_parts(head, body))
    }
}

fn error_code(body: &[u8]) -> Option<&str> {
    let (code, _) = str::from_utf8(body)
        .ok()?
        .split_once("<Code>")?
        .1
        .split_once("</Code>")?;
    (code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_graphic())).then_some(code)
}

fn authorities(file: Option<&Path>, now_ms: u64) -> Result<Vec<Certificate<'static>>> {
    let found = match file {
        Some(file) => rustls_native_certs::load_certs_from_paths(Some(file), None),
        None => rustls_native_certs::load_native_certs(),
    };
    if found.certs.is_empty() {
        return Err(S3Error::NoAuthorities);
    }
    Ok(found
        .certs
        .iter()
        .filter(|der| !has_expired(der, now_ms))
        .map(|der| Certificate::from_der(der).to_owned())
        .collect())
}

/// rustls ignores the dates of a trusted authority.
fn has_expired(der: &[u8], now_ms: u64) -> bool {
    let now = Duration::from_millis(now_ms);
    x509_cert::Certificate::from_der(der)
        .is_ok_and(|it| it.tbs_certificate.validity.not_after.to_unix_duration() < now)
}
